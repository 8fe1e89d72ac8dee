// Counts the failed writes of one long-lived client of etcd's Go library, for tests/it/unavailable_members.rs.
//
// The arguments are the endpoints, and etcdctl's variables name the certificates. Each line of the input is a command,
// which is answered with one number:
//
//	reach N    Reads until N different members have responded.
//	start N    Starts N writers, each of which sends one put after the other.
//	stop       Stops the writers, and prints how many of their puts have failed.
//	send N     Sends N puts without waiting for the responses, and prints how many have failed.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	pause = 50 * time.Millisecond
	// Longer than a member's own timeout, so that a slow machine fails no write.
	putTimeout   = 30 * time.Second
	reachTimeout = 2 * time.Minute
)

type writer struct {
	client   *clientv3.Client
	running  sync.WaitGroup
	stopping atomic.Bool
	failed   atomic.Int64
}

func main() {
	files := transport.TLSInfo{
		TrustedCAFile: os.Getenv("ETCDCTL_CACERT"),
		CertFile:      os.Getenv("ETCDCTL_CERT"),
		KeyFile:       os.Getenv("ETCDCTL_KEY"),
	}
	tls, err := files.ClientConfig()
	if err != nil {
		log.Fatal(err)
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], TLS: tls, Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}

	w := &writer{client: client}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var command string
		var count int
		fmt.Sscan(input.Text(), &command, &count)
		switch command {
		case "reach":
			w.reach(count)
			fmt.Println(count)
		case "start":
			w.start(count)
			fmt.Println(count)
		case "stop":
			w.stopping.Store(true)
			fmt.Println(w.failures())
		case "send":
			w.send(count)
			fmt.Println(w.failures())
		default:
			log.Fatalf("unknown command %q", command)
		}
	}
}

func (w *writer) reach(count int) {
	ctx, cancel := context.WithTimeout(context.Background(), reachTimeout)
	defer cancel()
	for members := map[uint64]bool{}; len(members) < count; time.Sleep(pause) {
		if response, err := w.client.Get(ctx, "written", clientv3.WithSerializable()); err == nil {
			members[response.Header.MemberId] = true
		} else if ctx.Err() != nil {
			log.Fatalf("only %d of %d members have responded", len(members), count)
		}
	}
}

func (w *writer) start(count int) {
	w.stopping.Store(false)
	for range count {
		w.running.Go(func() {
			for ; !w.stopping.Load(); time.Sleep(pause) {
				w.put()
			}
		})
		time.Sleep(pause / time.Duration(count))
	}
}

func (w *writer) send(count int) {
	// Otherwise the client might not try a member that has just come back.
	w.client.ActiveConnection().ResetConnectBackoff()
	for range count {
		w.running.Go(w.put)
		time.Sleep(pause)
	}
}

func (w *writer) put() {
	ctx, cancel := context.WithTimeout(context.Background(), putTimeout)
	defer cancel()
	if _, err := w.client.Put(ctx, "written", ""); err != nil && w.failed.Add(1) == 1 {
		log.Print("the first failure: ", err)
	}
}

// Waits for all puts, and returns the number of failures since the last call.
func (w *writer) failures() int64 {
	w.running.Wait()
	return w.failed.Swap(0)
}
