// Reads quiet resources at random times, and reports how long the reads took.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
)

// Nothing writes these. The API server has a watch of its own for each.
var quietResources = []string{
	"/api/v1/namespaces/load/configmaps",
	"/api/v1/namespaces/load/secrets",
	"/api/v1/namespaces/load/serviceaccounts",
	"/api/v1/namespaces/load/services",
	"/api/v1/namespaces/load/limitranges",
	"/api/v1/namespaces/load/resourcequotas",
	"/api/v1/namespaces/load/persistentvolumeclaims",
	"/api/v1/namespaces/load/podtemplates",
	"/api/v1/namespaces/load/replicationcontrollers",
	"/apis/apps/v1/namespaces/load/deployments",
	"/apis/apps/v1/namespaces/load/replicasets",
	"/apis/apps/v1/namespaces/load/daemonsets",
	"/apis/apps/v1/namespaces/load/statefulsets",
	"/apis/batch/v1/namespaces/load/jobs",
	"/apis/batch/v1/namespaces/load/cronjobs",
	"/apis/networking.k8s.io/v1/namespaces/load/ingresses",
	"/apis/networking.k8s.io/v1/namespaces/load/networkpolicies",
	"/apis/policy/v1/namespaces/load/poddisruptionbudgets",
	"/apis/rbac.authorization.k8s.io/v1/namespaces/load/roles",
	"/apis/rbac.authorization.k8s.io/v1/namespaces/load/rolebindings",
}

// readRequest is one line of the standard input.
type readRequest struct {
	// "get" reads one ConfigMap; "list" lists the first Resources of quietResources.
	Verb      string
	Resources int
	// Reads a second, of each resource.
	Rate    float64
	Seconds float64
}

// measureReads creates a ConfigMap and prints "ready". It then prints one line of JSON for each request.
func measureReads(client kubernetes.Interface, seed uint64) {
	ctx := context.Background()
	must(client.CoreV1().ConfigMaps(namespace).Create(ctx, &core.ConfigMap{ObjectMeta: meta.ObjectMeta{Name: "quiet"}}, meta.CreateOptions{}))
	fmt.Println("ready")

	for requests := json.NewDecoder(os.Stdin); requests.More(); {
		var request readRequest
		must(0, requests.Decode(&request))
		paths := quietResources[:request.Resources]
		if request.Verb == "get" {
			paths = []string{quietResources[0] + "/quiet"}
		}

		var lock sync.Mutex
		var millis []float64
		var loads sync.WaitGroup
		for stream, path := range paths {
			read := func() {
				started := time.Now()
				must(client.CoreV1().RESTClient().Get().AbsPath(path).DoRaw(ctx))
				took := time.Since(started)
				lock.Lock()
				defer lock.Unlock()
				millis = append(millis, took.Seconds()*1000)
			}
			dice := rand.New(rand.NewPCG(seed, uint64(stream)))
			loads.Go(func() { atRandomTimes(dice, request.Rate, request.Seconds, read) })
		}
		loads.Wait()
		seed++
		must(0, json.NewEncoder(os.Stdout).Encode(millis))
	}
}

// atRandomTimes makes calls as a Poisson process: no call waits for another.
func atRandomTimes(dice *rand.Rand, rate, seconds float64, call func()) {
	var calls sync.WaitGroup
	start := time.Now()
	for due := dice.ExpFloat64() / rate; due < seconds; due += dice.ExpFloat64() / rate {
		time.Sleep(time.Until(start.Add(time.Duration(due * float64(time.Second)))))
		calls.Go(call)
	}
	calls.Wait()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
