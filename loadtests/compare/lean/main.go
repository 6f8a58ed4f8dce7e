// Command lean is a load generator that needs about as little CPU time for one protocol as for another.
//
// It connects, checks that a lock excludes a second caller, and prints "ready". It then runs one turn for each two lines of
// standard input. The first line starts the callers. The second, "SINCE UNTIL" in seconds of CLOCK_MONOTONIC, stops them.
// The output of a turn is the cycles that ended in that window: a 64-bit count, the acquire times and the cycle times, as
// little-endian doubles. Any unexpected response ends the program with exit code 1.
package main

import (
	"bufio"
	"encoding/binary"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

const (
	cycleTTL = 30 * time.Second
	runTTL   = 10 * time.Minute // for the leases that must last for a whole run, because nothing renews them
	timeout  = 30 * time.Second
)

// A client is one connection. Its functions may be called concurrently.
type client struct {
	// acquire tries once. It returns a function that releases the lock, or nil if the lock is held.
	acquire func(name string, ttl time.Duration) (release func())
	// isHeld reads the state of a lock.
	isHeld func(name string) bool
	// keep acquires a lock, and returns a function that renews it.
	keep func(name string) (renew func())
}

var protocols = map[string]func(address string) client{
	"sdk":       sdkClient,
	"http":      httpClient,
	"batch":     batchClient,
	"hold":      holdClient,
	"grpc":      grpcClient,
	"redis":     redisClient,
	"etcd":      etcdClient,
	"etcd-http": etcdHTTPClient,
	"zookeeper": zooKeeperClient,
}

var (
	protocol    = flag.String("protocol", "", "the protocol to use")
	addresses   = flag.String("addresses", "", "the servers, separated by commas; the connections are spread over them")
	callers     = flag.Int("callers", 1, "the number of callers, each of which waits for every response")
	connections = flag.Int("connections", 1, "the number of connections that the callers share")
	names       = flag.Int("names", 0, "the number of names that each caller reuses, or 0 to use each name once")
	repeated    = flag.String("operation", "cycle", "what the callers repeat: a cycle, or a read, poll or renewal of a held lock")
	pause       = flag.Duration("pause", 0, "the mean of a random pause between the operations of a caller")
	hold        = flag.Duration("hold", 0, "how long a cycle holds its lock")
	apiKey      = os.Getenv("HOLDFAST_API_KEY")
)

type record struct{ ended, acquire, cycle float64 }

func require(ok bool, format string, values ...any) {
	if !ok {
		fmt.Fprintf(os.Stderr, "lean %s: %s\n", *protocol, fmt.Sprintf(format, values...))
		os.Exit(1)
	}
}

func check(err error) { require(err == nil, "%v", err) }

// withDeadline ends the program if work takes too long.
func withDeadline(work func()) {
	defer time.AfterFunc(timeout, func() { require(false, "the server did not respond within %v", timeout) }).Stop()
	work()
}

// now reads CLOCK_MONOTONIC in seconds. Go exposes only differences of that clock, so one system call finds the offset.
var now = func() func() float64 {
	const clockMonotonic = 1
	var offset syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&offset)), 0)
	start := time.Now()
	return func() float64 { return (time.Duration(offset.Nano()) + time.Since(start)).Seconds() }
}()

func checkExclusion(c client, name string) {
	for round := 0; round < 2; round++ {
		require(*repeated != "read" || !c.isHeld(name), "a free lock was read as held")
		release := c.acquire(name, cycleTTL)
		require(release != nil, "a free lock was not granted")
		require(c.acquire(name, cycleTTL) == nil, "a held lock was granted again")
		release()
	}
}

// holdAndRepeat acquires a lock, and returns a function that reads, polls or renews it once.
func holdAndRepeat(c client, name string) func() {
	if *repeated == "renewal" {
		require(c.keep != nil, "-operation=renewal must be used with a protocol that has renewals")
		return c.keep(name)
	}
	require(c.acquire(name, runTTL) != nil, "a free lock was not granted")
	if *repeated == "poll" {
		return func() { require(c.acquire(name, cycleTTL) == nil, "a held lock was granted again") }
	}
	require(*repeated == "read", "-operation must be cycle, read, poll or renewal, got %q", *repeated)
	return func() { require(c.isHeld(name), "a held lock was read as free") }
}

// newCaller returns a function that runs one operation.
func newCaller(c client, prefix string) func() record {
	if *repeated != "cycle" {
		step := holdAndRepeat(c, prefix)
		return func() record {
			began := now()
			step()
			ended := now()
			return record{ended, ended - began, ended - began}
		}
	}
	number := 0
	return func() record {
		if number++; number == *names {
			number = 0
		}
		began := now()
		release := c.acquire(prefix+strconv.Itoa(number), cycleTTL)
		require(release != nil, "a free lock was not granted")
		acquired := now()
		time.Sleep(*hold)
		release()
		ended := now()
		return record{ended, acquired - began, ended - began}
	}
}

func connect() (steps []func() record) {
	dial, servers := protocols[*protocol], strings.Split(*addresses, ",")
	require(dial != nil, "-protocol must be a known protocol")
	require(0 < *connections && *connections <= *callers, "-connections must be 1 to %d, got %d", *callers, *connections)
	clients := make([]client, *connections)
	for at := range clients {
		clients[at] = dial(servers[at%len(servers)])
	}
	require(*repeated != "read" || clients[0].isHeld != nil, "-operation=read must be used with a protocol that has reads")
	run := strconv.FormatInt(time.Now().UnixNano(), 36) // Locks of an earlier run may still be held.
	checkExclusion(clients[0], run)
	steps = make([]func() record, *callers)
	forEachCaller(func(at int) { steps[at] = newCaller(clients[at%len(clients)], fmt.Sprintf("%s-%d-", run, at)) }).Wait()
	return steps
}

func forEachCaller(work func(at int)) *sync.WaitGroup {
	var running sync.WaitGroup
	running.Add(*callers)
	for at := 0; at < *callers; at++ {
		go func(at int) {
			defer running.Done()
			work(at)
		}(at)
	}
	return &running
}

// rest waits before a caller's next operation, or until the turn ends. The first pause of a turn spreads the callers.
func rest(isFirst bool, stopped <-chan struct{}) {
	wait := time.Duration(rand.Int63n(int64(*pause)))
	if !isFirst {
		wait += *pause / 2
	}
	select {
	case <-time.After(wait):
	case <-stopped:
	}
}

func runTurn(steps []func() record, input *bufio.Scanner) {
	var stopping atomic.Bool
	stopped := make(chan struct{})
	records := make([][]record, len(steps))
	running := forEachCaller(func(at int) {
		for len(records[at]) == 0 || !stopping.Load() {
			if *pause > 0 {
				if rest(len(records[at]) == 0, stopped); stopping.Load() && len(records[at]) > 0 {
					return
				}
			}
			records[at] = append(records[at], steps[at]())
		}
	})
	require(input.Scan(), "the parent process has exited")
	var since, until float64
	_, err := fmt.Sscan(input.Text(), &since, &until)
	check(err)
	stopping.Store(true)
	close(stopped)
	withDeadline(running.Wait)
	var acquires, cycles []float64
	for _, own := range records {
		for _, each := range own {
			if since <= each.ended && each.ended < until {
				acquires, cycles = append(acquires, each.acquire), append(cycles, each.cycle)
			}
		}
	}
	check(binary.Write(os.Stdout, binary.LittleEndian, uint64(len(cycles))))
	check(binary.Write(os.Stdout, binary.LittleEndian, append(acquires, cycles...)))
}

func main() {
	flag.Parse()
	runtime.GOMAXPROCS(1) // More threads would spin, and take CPU time from the servers.
	var steps []func() record
	withDeadline(func() { steps = connect() })
	fmt.Println("ready")
	// A blocking read would keep the only thread from the callers until the runtime notices it.
	check(syscall.SetNonblock(syscall.Stdin, true))
	for input := bufio.NewScanner(os.NewFile(uintptr(syscall.Stdin), "stdin")); input.Scan(); {
		runTurn(steps, input)
	}
}
