// Package testserver replaces the package of this name in the storage tests of Kubernetes. It starts the program in
// SUITE_ETCD as the server, instead of an etcd embedded in the test.
package testserver

import (
	"context"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const (
	startTime = 60 * time.Second
	stopTime  = 20 * time.Second
)

// Held from the choice of free ports until the server has started on them, so that no other server chooses the same.
var choosingPorts sync.Mutex

// T has the methods of a test that this package calls.
type T interface {
	Cleanup(func())
	Errorf(format string, args ...any)
	Fatal(args ...any)
	Helper()
	TempDir() string
}

// newTestConfig describes a server with free ports and a temporary directory.
func newTestConfig(t T) *embed.Config {
	t.Helper()
	cfg := embed.NewConfig()
	cfg.Dir = filepath.Join(t.TempDir(), "data")
	urls := freeURLs(t, 2)
	client, peer := urls[:1], urls[1:]
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = slices.Clone(client), slices.Clone(client)
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = slices.Clone(peer), slices.Clone(peer)
	return cfg
}

// RunEtcd starts a server, which is stopped at the end of the test, and returns a client for it. It supports only the
// settings that the tests of Kubernetes use.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	choosingPorts.Lock()
	defer choosingPorts.Unlock()
	cfg := newTestConfig(t)
	for _, change := range changes {
		change(cfg)
	}
	start(t, flags(cfg))
	tls, err := cfg.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	client, err := kubernetes.New(clientv3.Config{
		TLS:         tls,
		Endpoints:   []string{cfg.AdvertiseClientUrls[0].String()},
		DialTimeout: 10 * time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	waitUntilReady(t, client)
	recorder := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, recorder)
	client.Kubernetes = recorder
	return client
}

func flags(cfg *embed.Config) []string {
	peer := cfg.AdvertisePeerUrls[0].String()
	flags := []string{
		"--name=" + cfg.Name,
		"--data-dir=" + cfg.Dir,
		"--listen-client-urls=" + cfg.ListenClientUrls[0].String(),
		"--advertise-client-urls=" + cfg.AdvertiseClientUrls[0].String(),
		"--listen-peer-urls=" + cfg.ListenPeerUrls[0].String(),
		"--initial-advertise-peer-urls=" + peer,
		"--initial-cluster=" + cfg.Name + "=" + peer,
		"--quota-backend-bytes=" + strconv.FormatInt(cfg.QuotaBackendBytes, 10),
		"--watch-progress-notify-interval=" + cfg.WatchProgressNotifyInterval.String(),
		"--log-level=warn",
	}
	if tls := cfg.ClientTLSInfo; tls.CertFile != "" {
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile,
			"--trusted-ca-file="+tls.TrustedCAFile)
	}
	return flags
}

// start runs the server. If it exits before the end of the test, the test fails.
func start(t T, flags []string) {
	t.Helper()
	program := os.Getenv("SUITE_ETCD")
	if program == "" {
		t.Fatal("SUITE_ETCD is not set")
	}
	server := exec.Command(program, flags...)
	server.Stdout, server.Stderr = os.Stderr, os.Stderr
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- server.Wait() }()
	t.Cleanup(func() {
		select {
		case err := <-ended:
			t.Errorf("the server exited unexpectedly: %v", err)
			return
		default:
		}
		_ = server.Process.Signal(syscall.SIGTERM)
		select {
		case <-ended:
		case <-time.After(stopTime):
			_ = server.Process.Kill()
			t.Errorf("the server did not stop within %v", stopTime)
		}
	})
}

func waitUntilReady(t T, client *kubernetes.Client) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTime)
	defer cancel()
	for {
		try, cancelTry := context.WithTimeout(ctx, time.Second)
		_, err := client.KV.Get(try, "ready")
		cancelTry()
		if err == nil {
			return
		}
		if ctx.Err() != nil {
			t.Fatal("the server does not respond:", err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func freeURLs(t T, count int) []url.URL {
	t.Helper()
	urls := make([]url.URL, count)
	for i := range urls {
		listener, err := net.Listen("tcp", "localhost:0")
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		port := strconv.Itoa(listener.Addr().(*net.TCPAddr).Port)
		urls[i] = url.URL{Scheme: "http", Host: net.JoinHostPort("localhost", port)}
	}
	return urls
}
