// Creates, updates, lists and deletes objects through a kube-apiserver for a while. Then all that was acknowledged must
// be there, a watch must have seen each acknowledged change exactly once, and an informer must have the final state.
//
// Prints one line of JSON. Exit code 1 if anything was lost, repeated or wrong.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	core "k8s.io/api/core/v1"
	api "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	watches "k8s.io/client-go/tools/watch"
)

const (
	namespace    = "load"
	callLimit    = 10 * time.Second
	settleLimit  = 60 * time.Second
	page         = 97
	objectsEach  = 40
	startLimit   = 120 * time.Second
	retryEvery   = 100 * time.Millisecond
	reportedMost = 20
)

// change is an acknowledged write. A deletion has no revision of its own in the response, so its object counts.
type change struct {
	kind     watch.EventType
	name     string
	revision uint64
	uid      types.UID
}

// ledger holds what was acknowledged.
type ledger struct {
	sync.Mutex
	changes []change
	failed  int
}

func (l *ledger) add(one change) {
	l.Lock()
	defer l.Unlock()
	l.changes = append(l.changes, one)
}

func (l *ledger) fail() {
	l.Lock()
	defer l.Unlock()
	l.failed++
}

// object is what a worker knows of one name. It is unsure after a call that ended without an answer.
type object struct {
	present  *core.ConfigMap
	isUnsure bool
}

type worker struct {
	maps    typed.ConfigMapInterface
	ledger  *ledger
	dice    *rand.Rand
	number  int
	objects map[string]object
}

func (w *worker) run(until time.Time) {
	for round := 0; time.Now().Before(until); round++ {
		name := fmt.Sprintf("w%02d-%03d", w.number, w.dice.IntN(objectsEach))
		known := w.objects[name]
		var err error
		switch {
		case known.present == nil:
			err = w.create(name, round)
		case w.dice.IntN(4) == 0:
			err = w.remove(known.present)
		default:
			err = w.update(known.present, round)
		}
		if err != nil {
			w.ledger.fail()
			w.lookAgain(name)
		}
	}
}

func (w *worker) acknowledged(kind watch.EventType, found *core.ConfigMap) {
	w.ledger.add(change{kind, found.Name, revision(found.ResourceVersion), found.UID})
}

func (w *worker) create(name string, round int) error {
	ctx, cancel := context.WithTimeout(context.Background(), callLimit)
	defer cancel()
	wanted := &core.ConfigMap{
		ObjectMeta: meta.ObjectMeta{Name: name},
		Data:       map[string]string{"round": strconv.Itoa(round), "filling": strings.Repeat("x", w.dice.IntN(2000))},
	}
	found, err := w.maps.Create(ctx, wanted, meta.CreateOptions{})
	if err == nil {
		w.objects[name] = object{present: found}
		w.acknowledged(watch.Added, found)
	}
	return err
}

func (w *worker) update(present *core.ConfigMap, round int) error {
	ctx, cancel := context.WithTimeout(context.Background(), callLimit)
	defer cancel()
	wanted := present.DeepCopy()
	wanted.Data["round"] = strconv.Itoa(round)
	found, err := w.maps.Update(ctx, wanted, meta.UpdateOptions{})
	// An update that changes nothing writes nothing.
	if err == nil && found.ResourceVersion != present.ResourceVersion {
		w.objects[found.Name] = object{present: found}
		w.acknowledged(watch.Modified, found)
	}
	return err
}

func (w *worker) remove(present *core.ConfigMap) error {
	ctx, cancel := context.WithTimeout(context.Background(), callLimit)
	defer cancel()
	options := meta.DeleteOptions{Preconditions: &meta.Preconditions{UID: &present.UID}}
	err := w.maps.Delete(ctx, present.Name, options)
	if err == nil {
		w.objects[present.Name] = object{}
		w.ledger.add(change{kind: watch.Deleted, name: present.Name, uid: present.UID})
	}
	return err
}

// lookAgain learns what became of a call without an answer. It may still happen later.
func (w *worker) lookAgain(name string) {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), callLimit)
		found, err := w.maps.Get(ctx, name, meta.GetOptions{})
		cancel()
		switch {
		case err == nil:
			w.objects[name] = object{present: found, isUnsure: true}
			return
		case api.IsNotFound(err):
			w.objects[name] = object{isUnsure: true}
			return
		}
		time.Sleep(retryEvery)
	}
}

// witness follows all changes and counts how often it sees each.
type witness struct {
	sync.Mutex
	seen    map[uint64]change
	deleted map[types.UID]int
	last    uint64
	// Between a watch that was told "too old" and the list after it.
	gaps   [][2]uint64
	faults []string
}

func (w *witness) fault(format string, values ...any) {
	w.Lock()
	defer w.Unlock()
	w.faults = append(w.faults, fmt.Sprintf(format, values...))
}

func (w *witness) follow(ctx context.Context, maps typed.ConfigMapInterface) {
	for ctx.Err() == nil {
		list, err := maps.List(ctx, meta.ListOptions{})
		if err != nil {
			time.Sleep(retryEvery)
			continue
		}
		from := revision(list.ResourceVersion)
		w.Lock()
		w.gaps = append(w.gaps, [2]uint64{w.last, from})
		w.last = max(w.last, from)
		w.Unlock()
		source := &cache.ListWatch{
			WatchFuncWithContext: func(ctx context.Context, options meta.ListOptions) (watch.Interface, error) {
				return maps.Watch(ctx, options)
			},
		}
		watcher, err := watches.NewRetryWatcherWithContext(ctx, list.ResourceVersion, source)
		if err != nil {
			w.fault("cannot watch: %v", err)
			return
		}
		for event := range watcher.ResultChan() {
			if found, is := event.Object.(*core.ConfigMap); is {
				w.see(event.Type, found)
			}
		}
	}
}

func (w *witness) see(kind watch.EventType, found *core.ConfigMap) {
	at := revision(found.ResourceVersion)
	w.Lock()
	defer w.Unlock()
	if at <= w.last {
		w.faults = append(w.faults, fmt.Sprintf("event %s %s at %d came after %d", kind, found.Name, at, w.last))
	}
	w.last = max(w.last, at)
	w.seen[at] = change{kind, found.Name, at, found.UID}
	if kind == watch.Deleted {
		w.deleted[found.UID]++
	}
}

func (w *witness) missed(at uint64) bool {
	for _, gap := range w.gaps {
		if gap[0] < at && at <= gap[1] {
			return true
		}
	}
	return false
}

// check compares the events with what was acknowledged.
func (w *witness) check(changes []change) {
	w.Lock()
	defer w.Unlock()
	for _, one := range changes {
		if one.kind == watch.Deleted {
			// The list after a gap may have been the first not to have it.
			if times := w.deleted[one.uid]; times != 1 && (times > 1 || len(w.gaps) == 1) {
				w.faults = append(w.faults, fmt.Sprintf("the deletion of %s was seen %d times", one.name, times))
			}
			continue
		}
		if seen, is := w.seen[one.revision]; (!is || seen != one) && !w.missed(one.revision) {
			w.faults = append(w.faults, fmt.Sprintf("acknowledged %+v, seen %+v", one, seen))
		}
	}
}

// inPages lists everything, page by page. A compaction may end it, as documented.
func inPages(ctx context.Context, maps typed.ConfigMapInterface) (map[string]string, error) {
	found := map[string]string{}
	options := meta.ListOptions{Limit: page}
	at, before := "", ""
	for {
		list, err := maps.List(ctx, options)
		if err != nil {
			return nil, err
		}
		if at != "" && list.ResourceVersion != at {
			return nil, fmt.Errorf("%w: pages of revisions %s and %s", errWrong, at, list.ResourceVersion)
		}
		at = list.ResourceVersion
		for _, one := range list.Items {
			if one.Name <= before {
				return nil, fmt.Errorf("%w: %s comes after %s", errWrong, one.Name, before)
			}
			before = one.Name
			found[one.Name] = one.ResourceVersion
		}
		if list.Continue == "" {
			return found, nil
		}
		options.Continue = list.Continue
	}
}

var errWrong = errors.New("wrong pages")

func revision(text string) uint64 {
	number, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		panic(err)
	}
	return number
}

func untilItServes(client kubernetes.Interface) error {
	wanted := &core.Namespace{ObjectMeta: meta.ObjectMeta{Name: namespace}}
	deadline := time.Now().Add(startLimit)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), callLimit)
		_, err := client.CoreV1().Namespaces().Create(ctx, wanted, meta.CreateOptions{})
		cancel()
		if err == nil || api.IsAlreadyExists(err) {
			return nil
		}
		if time.Now().After(deadline) {
			return err
		}
		time.Sleep(retryEvery)
	}
}

// settled waits until the informer has what a list has.
func settled(maps typed.ConfigMapInterface, informer cache.SharedIndexInformer) (map[string]string, error) {
	deadline := time.Now().Add(settleLimit)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), callLimit)
		listed, err := inPages(ctx, maps)
		cancel()
		if err == nil {
			different := len(listed) - len(informer.GetStore().List())
			for _, one := range informer.GetStore().List() {
				present := one.(*core.ConfigMap)
				if listed[present.Name] != present.ResourceVersion {
					different++
				}
			}
			if different == 0 {
				return listed, nil
			}
			err = fmt.Errorf("the informer differs from the list in %d objects", different)
		}
		if errors.Is(err, errWrong) || time.Now().After(deadline) {
			return nil, err
		}
		time.Sleep(retryEvery)
	}
}

func main() {
	server := flag.String("server", "", "URL of the kube-apiserver")
	token := flag.String("token", "", "bearer token")
	seconds := flag.Int("seconds", 30, "how long")
	workers := flag.Int("workers", 16, "writers")
	seed := flag.Uint64("seed", 1, "random choices")
	reads := flag.Bool("reads", false, "measure reads instead, as reads.go says")
	flag.Parse()
	config := &rest.Config{
		Host: *server, BearerToken: *token, QPS: -1,
		TLSClientConfig: rest.TLSClientConfig{Insecure: true},
	}
	client := kubernetes.NewForConfigOrDie(config)
	if err := untilItServes(client); err != nil {
		fmt.Fprintln(os.Stderr, "it does not serve:", err)
		os.Exit(2)
	}
	if *reads {
		measureReads(client, *seed)
		return
	}
	maps := client.CoreV1().ConfigMaps(namespace)
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	factory := informers.NewSharedInformerFactoryWithOptions(client, 0, informers.WithNamespace(namespace))
	informer := factory.Core().V1().ConfigMaps()
	store := informer.Informer()
	factory.Start(ctx.Done())
	factory.WaitForCacheSync(ctx.Done())
	seen := &witness{seen: map[uint64]change{}, deleted: map[types.UID]int{}}
	go seen.follow(ctx, maps)
	for {
		seen.Lock()
		begun := len(seen.gaps) > 0
		seen.Unlock()
		if begun {
			break
		}
		time.Sleep(retryEvery)
	}

	until := time.Now().Add(time.Duration(*seconds) * time.Second)
	acknowledged := &ledger{}
	var group sync.WaitGroup
	all := make([]*worker, *workers)
	for number := range all {
		dice := rand.New(rand.NewPCG(*seed, uint64(number)))
		all[number] = &worker{maps, acknowledged, dice, number, map[string]object{}}
		group.Go(func() { all[number].run(until) })
	}
	lists := 0
	for time.Now().Before(until) {
		pages, cancel := context.WithTimeout(ctx, callLimit)
		_, err := inPages(pages, maps)
		cancel()
		if errors.Is(err, errWrong) {
			seen.fault("%v", err)
		} else if err == nil {
			lists++
		}
		time.Sleep(time.Second)
	}
	group.Wait()

	final, err := settled(maps, store)
	if err != nil {
		seen.fault("%v", err)
	}
	if held, err := informer.Lister().List(labels.Everything()); err != nil || len(held) != len(final) {
		seen.fault("the informer lists %d of %d objects: %v", len(held), len(final), err)
	}
	for _, one := range all {
		for name, known := range one.objects {
			at, is := final[name]
			wanted := known.present != nil
			if !known.isUnsure && (is != wanted || wanted && at != known.present.ResourceVersion) {
				seen.fault("%s: acknowledged %v, found %v at %q", name, wanted, is, at)
			}
		}
	}
	// The watch is as far as the informer, or a moment behind it.
	deadline := time.Now().Add(settleLimit)
	for newest := acknowledged.newest(); time.Now().Before(deadline); time.Sleep(retryEvery) {
		seen.Lock()
		isThere := seen.last >= newest
		seen.Unlock()
		if isThere {
			break
		}
	}
	time.Sleep(time.Second)
	seen.check(acknowledged.changes)
	report := map[string]any{
		"acknowledged": len(acknowledged.changes), "without_answer": acknowledged.failed, "events": len(seen.seen),
		"restarted_watches": len(seen.gaps) - 1, "lists": lists, "objects": len(final), "faults": len(seen.faults),
	}
	line, _ := json.Marshal(report)
	fmt.Println(string(line))
	for _, fault := range seen.faults[:min(len(seen.faults), reportedMost)] {
		fmt.Fprintln(os.Stderr, fault)
	}
	if len(seen.faults) > 0 {
		os.Exit(1)
	}
}

func (l *ledger) newest() uint64 {
	newest := uint64(0)
	for _, one := range l.changes {
		newest = max(newest, one.revision)
	}
	return newest
}
