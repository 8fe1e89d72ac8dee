// Reads quiet resources at random times, beside the writes of many nodes, and reports how long the reads took.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	coordination "k8s.io/api/coordination/v1"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
)

const (
	leaseInterval = 10 * time.Second
	// One pod of each node is written in this time.
	podInterval = 50 * time.Second
	podBytes    = 10_000
	// A write goes to the object that has waited longest, so this many objects allow as many writes in flight.
	objectsWritten = 200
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
	Nodes   int
	Seconds float64
}

// measureReads prepares the objects and prints "ready". It then prints one line of JSON for each request.
func measureReads(client kubernetes.Interface, seed uint64) {
	ctx := context.Background()
	must(client.CoreV1().ConfigMaps(namespace).Create(ctx, &core.ConfigMap{ObjectMeta: meta.ObjectMeta{Name: "quiet"}}, meta.CreateOptions{}))
	leases := make(chan *coordination.Lease, objectsWritten)
	pods := make(chan *core.Pod, objectsWritten)
	for number := range objectsWritten {
		name := meta.ObjectMeta{Name: "node-" + strconv.Itoa(number)}
		lease := &coordination.Lease{ObjectMeta: name}
		leases <- must(client.CoordinationV1().Leases(namespace).Create(ctx, lease, meta.CreateOptions{}))
		name.Annotations = map[string]string{"filling": strings.Repeat("x", podBytes)}
		pod := &core.Pod{ObjectMeta: name, Spec: core.PodSpec{Containers: []core.Container{{Name: "a", Image: "a"}}}}
		pods <- must(client.CoreV1().Pods(namespace).Create(ctx, pod, meta.CreateOptions{}))
	}
	renewLease := func() {
		lease := <-leases
		lease.Spec.RenewTime = &meta.MicroTime{Time: time.Now()}
		leases <- must(client.CoordinationV1().Leases(namespace).Update(ctx, lease, meta.UpdateOptions{}))
	}
	updatePod := func() {
		pod := <-pods
		pod.Status.Message = time.Now().String()
		pods <- must(client.CoreV1().Pods(namespace).UpdateStatus(ctx, pod, meta.UpdateOptions{}))
	}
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
		start := func(stream int, rate float64, call func()) {
			dice := rand.New(rand.NewPCG(seed, uint64(stream)))
			loads.Go(func() { atRandomTimes(dice, rate, request.Seconds, call) })
		}
		start(-1, float64(request.Nodes)/leaseInterval.Seconds(), renewLease)
		start(-2, float64(request.Nodes)/podInterval.Seconds(), updatePod)
		for stream, path := range paths {
			start(stream, request.Rate, func() {
				started := time.Now()
				must(client.CoreV1().RESTClient().Get().AbsPath(path).DoRaw(ctx))
				took := time.Since(started)
				lock.Lock()
				defer lock.Unlock()
				millis = append(millis, took.Seconds()*1000)
			})
		}
		loads.Wait()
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
