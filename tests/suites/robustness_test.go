// Drives etcd's robustness suite. tests/tools/build-suites compiles this file together with the suite's main_test.go,
// which has testRobustness: it records traffic while a fault is injected, and validates the history.
//
// The suite's own faults mostly need gofail, which only etcd has. Those below use signals and the API instead.
package robustness

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/scenarios"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

var (
	faultNames = flag.String("faults", "", "a regular expression that selects faults")
	light      = flag.Bool("light", false, "few clients and few timeouts, so that the history is quick to validate")
	rounds     = flag.Int("rounds", 1, "scenarios for each fault")
	seed       = flag.Int64("seed", 1, "chooses the traffic and the cluster of each scenario")
	mixed      = flag.Bool("mixed", false, "a third of the clusters of three have members of etcd")
)

const callTimeout = 10 * time.Second

type fault struct {
	name string
	// The possible sizes of the cluster at the start.
	sizes []int
	// Either one of the suite, or a function.
	failpoint failpoint.Failpoint
	inject    func(*run) error
}

var one, three, anySize = []int{1}, []int{3}, []int{1, 3}

// The suite's BlackholeUntilSnapshot is missing: its blackhole blocks one direction only, and a member of Holdfast
// keeps up in spite of it. PauseUntilSnapshot and KillInSnapshot cause snapshots instead.
var faults = []fault{
	{name: "Kill", sizes: anySize, failpoint: failpoint.KillFailpoint},
	{name: "Blackhole", sizes: three, failpoint: failpoint.BlackholePeerNetwork},
	{name: "Delay", sizes: three, failpoint: failpoint.DelayPeerNetwork},
	{name: "Drop", sizes: three, failpoint: failpoint.DropPeerNetwork},
	{name: "MemberReplace", sizes: three, failpoint: failpoint.MemberReplace},
	{name: "Grow", sizes: one, inject: repeat(2, (*run).grow)},
	{name: "GrowAndShrink", sizes: one, inject: repeat(2, (*run).growAndShrink)},
	{name: "KillLeader", sizes: three, inject: repeat(3, func(r *run) error { return r.crash(r.leader()) })},
	{name: "KillAll", sizes: anySize, inject: repeat(3, func(r *run) error { return r.crash(r.cluster.Procs...) })},
	{name: "StopLeader", sizes: anySize, inject: repeat(2, func(r *run) error { return r.leader().Restart(r.ctx) })},
	{name: "PauseLeader", sizes: three, inject: (*run).pauseLeader},
	{name: "MoveLeader", sizes: three, inject: repeat(6, (*run).moveLeader)},
	{name: "Defragment", sizes: anySize, inject: repeat(5, func(r *run) error { return r.defragment(r.anyMember()) })},
	{name: "KillInDefragment", sizes: anySize, inject: repeat(3, (*run).killInDefragment)},
	{name: "PauseUntilSnapshot", sizes: three, inject: func(r *run) error { return pause(r.anyMember(), 8*time.Second) }},
	{name: "KillInSnapshot", sizes: three, inject: repeat(2, (*run).killInSnapshot)},
	{name: "SlowDisk", sizes: three, inject: func(r *run) error { return slowDisk(r.anyMember(), "200ms") }},
	{name: "StalledLeaderDisk", sizes: three, inject: func(r *run) error { return slowDisk(r.leader(), "60s") }},
	{name: "KillAllWithStalledDisk", sizes: three, inject: (*run).killAllWithStalledDisk},
}

// TestFaults injects each selected fault into one of the suite's scenarios.
func TestFaults(t *testing.T) {
	testRunner.BeforeTest(t)
	random := rand.New(rand.NewSource(*seed))
	for round := range *rounds {
		for _, f := range faults {
			if regexp.MustCompile(*faultNames).MatchString(f.name) {
				scenario := f.scenario(t, random)
				name := fmt.Sprintf("%d/%s/%s", round+1, f.name, scenario.Name)
				t.Run(name, func(t *testing.T) { f.test(t, scenario) })
			}
		}
	}
}

func (f fault) scenario(t *testing.T, random *rand.Rand) scenarios.TestScenario {
	candidates := slices.DeleteFunc(scenarios.Exploratory(t), func(s scenarios.TestScenario) bool {
		return !slices.Contains(f.sizes, s.Cluster.ClusterSize) || *light && strings.Contains(s.Name, "High")
	})
	scenario := candidates[random.Intn(len(candidates))]
	config := &scenario.Cluster
	config.GoFailEnabled, config.IsPeerTLS = false, true
	config.Version, config.InitialLeaderIndex = e2e.CurrentVersion, -1
	// The suite merges the members' logs by majority, and compares bytes. etcd 3.7 omits a zero field from the bootstrap
	// entries, which etcd 3.6 and Holdfast write. A replaced member may lack these entries, and then there is no majority.
	if *mixed && config.ClusterSize == 3 && random.Intn(3) == 0 && f.name != "MemberReplace" {
		config.Version = []e2e.ClusterVersion{e2e.MinorityLastVersion, e2e.QuorumLastVersion}[random.Intn(2)]
		scenario.Name += "/Mixed"
	}
	// The suite's proxy stops accepting after 16 connections to a member that is down.
	config.PeerProxy = slices.Contains([]string{"Blackhole", "Delay", "Drop"}, f.name)
	if strings.HasSuffix(f.name, "Snapshot") {
		config.ServerConfig.SnapshotCount, config.ServerConfig.SnapshotCatchUpEntries = 50, 50
	}
	// A busy machine makes a scenario weaker, not wrong.
	load := *scenario.Profile.KeyValue
	load.MinimalQPS = 0
	if *light {
		// The search for a linearization is exponential in the number of concurrent requests and unknown results.
		load.MemberClientCount, load.ClusterClientCount, load.MaxNonUniqueRequestConcurrency = 3, 1, 1
		traffic.RequestTimeout = 2 * time.Second
	}
	scenario.Profile.KeyValue = &load
	return scenario
}

func (f fault) test(t *testing.T, scenario scenarios.TestScenario) {
	logger := zaptest.NewLogger(t)
	scenario.Cluster.Logger = logger
	// A false verdict of a scrub stops its member. etcd ignores the variable.
	scenario.Cluster.EnvVars = map[string]string{"ETCD_SCRUB_INTERVAL": "300ms"}
	cluster, err := e2e.NewEtcdProcessCluster(t.Context(), t, e2e.WithConfig(&scenario.Cluster))
	require.NoError(t, err)
	// The suite expects its list of members to stay the same, so members that join go into a copy.
	current := *cluster
	current.Procs = slices.Clone(cluster.Procs)
	defer forcestopCluster(&current)
	scenario.Failpoint = f.failpoint
	if f.inject != nil {
		scenario.Failpoint = &run{fault: f, cluster: &current, started: len(current.Procs)}
	}
	testRobustness(t.Context(), t, logger, scenario, cluster)
	if len(current.Procs) > len(cluster.Procs) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, retry(ctx, func() error { return client.CheckEndOfTestHashKV(ctx, &current) }))
	}
}

// run is the injection of one fault; it implements the suite's Failpoint.
type run struct {
	fault   fault
	cluster *e2e.EtcdProcessCluster
	// How many members were started so far; it numbers their names and ports.
	started int
	ctx     context.Context
	t       *testing.T
	// The fault's own clients, whose operations are validated with the others.
	clients *client.ClientSet
}

func (r *run) Name() string { return r.fault.name }

func (*run) Available(e2e.EtcdProcessClusterConfig, e2e.EtcdProcess, traffic.Profile) bool {
	return true
}

func (r *run) Inject(
	ctx context.Context, t *testing.T, _ *zap.Logger, _ *e2e.EtcdProcessCluster, baseTime time.Time, ids identity.Provider,
) ([]report.ClientReport, error) {
	r.ctx, r.t, r.clients = ctx, t, client.NewSet(ids, baseTime)
	defer r.clients.Close()
	err := r.fault.inject(r)
	return r.clients.Reports(), err
}

func (r *run) grow() error {
	_, err := r.join()
	return err
}

func (r *run) growAndShrink() error {
	id, err := r.join()
	if err != nil {
		return err
	}
	first, second := r.cluster.Procs[0], r.cluster.Procs[1]
	err = r.retryCall(first, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.MemberRemove(ctx, id)
		return ignore(err, rpctypes.ErrMemberNotFound)
	})
	second.Kill()
	r.cluster.Procs = r.cluster.Procs[:1]
	return errors.Join(err, second.Wait(r.ctx))
}

// join adds a learner, starts it and promotes it. Returns its ID.
func (r *run) join() (id uint64, err error) {
	first := r.cluster.Procs[0]
	config := r.cluster.Cfg.EtcdServerProcessConfig(r.t, r.started)
	r.started++
	url := config.PeerURL.String()
	err = r.retryCall(first, func(ctx context.Context, c *clientv3.Client) error {
		if _, err := c.MemberAddAsLearner(ctx, []string{url}); ignore(err, rpctypes.ErrPeerURLExist) != nil {
			return err
		}
		list, err := c.MemberList(ctx)
		if err != nil {
			return err
		}
		for _, member := range list.Members {
			if slices.Contains(member.PeerURLs, url) {
				id = member.ID
			}
		}
		return nil
	})
	if err != nil {
		return 0, err
	}
	initial := []string{config.Name + "=" + url}
	for _, member := range r.cluster.Procs {
		initial = append(initial, member.Config().Name+"="+member.Config().PeerURL.String())
	}
	r.cluster.Cfg.SetInitialOrDiscovery(config, initial, "existing")
	if err = r.cluster.StartNewProcFromConfig(r.ctx, r.t, config); err != nil {
		return 0, err
	}
	learner := r.cluster.Procs[len(r.cluster.Procs)-1]
	var writing sync.WaitGroup
	var writeErr error
	writing.Go(func() { writeErr = r.writeAndRead(learner, first) })
	err = r.retryCall(first, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.MemberPromote(ctx, id)
		return ignore(err, rpctypes.ErrMemberNotLearner)
	})
	writing.Wait()
	return id, errors.Join(err, writeErr)
}

// writeAndRead puts through a learner from the moment of its promotion, and reads each value through another member.
// The suite's own clients know only the first members.
func (r *run) writeAndRead(learner, other e2e.EtcdProcess) error {
	writer, err := r.clients.NewClient(learner.EndpointsGRPC())
	if err != nil {
		return err
	}
	reader, err := r.clients.NewClient(other.EndpointsGRPC())
	if err != nil {
		return err
	}
	for range 30 {
		err = retry(r.ctx, func() error {
			ctx, cancel := context.WithTimeout(r.ctx, time.Second)
			defer cancel()
			if _, err := writer.Put(ctx, "joined", fmt.Sprint(r.clients.IdentityProvider().NewRequestID())); err != nil {
				return err
			}
			_, err := reader.Get(ctx, "joined")
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *run) pauseLeader() error {
	return pause(r.leader(), time.Duration(2*r.cluster.Cfg.ServerConfig.ElectionMs+200)*time.Millisecond)
}

// moveLeader may fail: the leader can change meanwhile.
func (r *run) moveLeader() error {
	target, err := r.status(r.anyMember())
	if err == nil {
		err = r.call(r.leader(), func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.MoveLeader(ctx, target.Header.MemberId)
			return err
		})
	}
	r.t.Log("moved the leader:", err)
	return nil
}

func (r *run) defragment(member e2e.EtcdProcess) error {
	return r.call(member, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.Defragment(ctx, member.EndpointsGRPC()[0])
		return err
	})
}

func (r *run) killInDefragment() error {
	member := r.anyMember()
	go r.defragment(member)
	sleepUpTo(60 * time.Millisecond)
	return r.crash(member)
}

func (r *run) killInSnapshot() error {
	member := r.anyMember()
	member.Kill()
	member.Wait(r.ctx)
	var first uint64
	err := retry(r.ctx, func() error {
		status, err := r.status(r.leader())
		if err != nil {
			return err
		}
		if first == 0 {
			first = status.RaftIndex
		}
		if status.RaftIndex < first+150 {
			return errors.New("the member does not need a snapshot yet")
		}
		return nil
	})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.ctx, time.Duration(20+rand.Intn(400))*time.Millisecond)
	defer cancel()
	member.Start(ctx)
	return r.crash(member)
}

// crash kills the members together and starts them together.
func (r *run) crash(members ...e2e.EtcdProcess) (err error) {
	for _, member := range members {
		member.Kill()
	}
	started := make(chan error)
	for _, member := range members {
		go func() {
			member.Wait(r.ctx)
			started <- member.Start(r.ctx)
		}()
	}
	for range members {
		err = errors.Join(err, <-started)
	}
	return err
}

func (r *run) killAllWithStalledDisk() error {
	resume, err := delaySyncs(r.leader(), "60s")
	if err != nil {
		return err
	}
	time.Sleep(time.Second)
	for _, member := range r.cluster.Procs {
		member.Kill()
	}
	return errors.Join(resume(), r.crash(r.cluster.Procs...))
}

func (r *run) anyMember() e2e.EtcdProcess { return r.cluster.Procs[rand.Intn(len(r.cluster.Procs))] }

// leader waits for a leader. After the fault's timeout it returns any member, and the next step fails.
func (r *run) leader() e2e.EtcdProcess {
	leader := r.cluster.Procs[0]
	retry(r.ctx, func() error {
		for _, member := range r.cluster.Procs {
			if !member.IsRunning() {
				continue
			}
			if status, err := r.status(member); err == nil && status.Leader == status.Header.MemberId {
				leader = member
				return nil
			}
		}
		return errors.New("there is no leader")
	})
	return leader
}

func (r *run) status(member e2e.EtcdProcess) (status *clientv3.StatusResponse, err error) {
	err = r.call(member, func(ctx context.Context, c *clientv3.Client) error {
		status, err = c.Status(ctx, member.EndpointsGRPC()[0])
		return err
	})
	return status, err
}

func (r *run) call(member e2e.EtcdProcess, call func(context.Context, *clientv3.Client) error) error {
	c, err := clientv3.New(clientv3.Config{Endpoints: member.EndpointsGRPC(), Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(r.ctx, callTimeout)
	defer cancel()
	return call(ctx, c)
}

func (r *run) retryCall(member e2e.EtcdProcess, call func(context.Context, *clientv3.Client) error) error {
	return retry(r.ctx, func() error { return r.call(member, call) })
}

func retry(ctx context.Context, attempt func() error) error {
	for {
		if err := attempt(); err == nil || ctx.Err() != nil {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// ignore drops the error that a retry gets when an earlier attempt has succeeded.
func ignore(err, expected error) error {
	if errors.Is(err, expected) {
		return nil
	}
	return err
}

func repeat(times int, inject func(*run) error) func(*run) error {
	return func(r *run) error {
		for range times {
			if err := inject(r); err != nil {
				return err
			}
			sleepUpTo(400 * time.Millisecond)
		}
		return nil
	}
}

func pause(member e2e.EtcdProcess, duration time.Duration) error {
	if err := member.Pause(); err != nil {
		return err
	}
	time.Sleep(duration)
	return member.Resume()
}

// slowDisk lasts long enough for a leader to transfer its leadership.
func slowDisk(member e2e.EtcdProcess, delay string) error {
	resume, err := delaySyncs(member, delay)
	if err != nil {
		return err
	}
	time.Sleep(4 * time.Second)
	return resume()
}

// delaySyncs makes strace delay each sync of a member, until resume is called. Resume fails if no sync was delayed.
func delaySyncs(member e2e.EtcdProcess, delay string) (resume func() error, err error) {
	pid, err := exec.Command("pgrep", "-f", "--", "--name="+regexp.QuoteMeta(member.Config().Name)+" ").Output()
	if err != nil {
		return nil, fmt.Errorf("pgrep: %w", err)
	}
	strace := exec.Command("strace", "-f", "-p", strings.TrimSpace(string(pid)),
		"-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_enter="+delay)
	var output strings.Builder
	strace.Stderr = &output
	return func() error {
		strace.Process.Kill()
		strace.Wait()
		if !strings.Contains(output.String(), "sync(") {
			return fmt.Errorf("strace delayed no sync: %s", output.String())
		}
		return nil
	}, strace.Start()
}

func sleepUpTo(limit time.Duration) { time.Sleep(time.Duration(rand.Int63n(int64(limit)))) }
