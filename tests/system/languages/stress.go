// The Go program of stress.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"runtime/pprof"
	"strings"
	"sync"
	"time"

	"example/holdfast"
)

type call struct {
	index                  int
	name, event            string
	ttl, wait, work, delay float64
}

var origin = time.Now()

func now() float64 { return time.Since(origin).Seconds() }

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func (c call) run() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if c.event == "cancel" {
		time.AfterFunc(duration(c.delay), cancel)
	}
	var token int64
	var entered, relied, left float64
	started := now()
	options := holdfast.Options{TTL: duration(c.ttl), Wait: duration(c.wait)}
	err := holdfast.Client{}.WithLock(ctx, c.name, options, func(lock *holdfast.Lock) error {
		token, entered = lock.Token, now()
		if c.event == "share" {
			go watch(ctx, lock)
		}
		for left = now(); lock.Context().Err() == nil; left = now() {
			if relied = left; left >= entered+c.work {
				break
			}
			time.Sleep(2 * time.Millisecond)
		}
		if c.event == "cancel-release" {
			time.AfterFunc(duration(c.delay), cancel)
		} else if c.event == "share" {
			go lock.Release()
		}
		return nil
	})
	fmt.Println(c.index, token, started, entered, relied, left, now(), outcome(err))
}

func watch(ctx context.Context, lock *holdfast.Lock) {
	for ctx.Err() == nil && lock.Lost() == "" {
		time.Sleep(time.Millisecond)
	}
}

func outcome(err error) string {
	var lost *holdfast.LockLost
	var problem *holdfast.Problem
	switch {
	case err == nil:
		return "ok"
	case errors.As(err, &lost):
		return "lost"
	case errors.Is(err, context.Canceled):
		return "cancelled"
	case errors.As(err, &problem) && problem.Code == "lock-timeout":
		return "timeout"
	}
	return err.Error()
}

func hasClientGoroutines() bool {
	var stacks strings.Builder
	pprof.Lookup("goroutine").WriteTo(&stacks, 1)
	return strings.Contains(stacks.String(), "example/holdfast.")
}

func main() {
	threads := make(chan struct{}, 12)
	var all sync.WaitGroup
	for {
		var c call
		if _, err := fmt.Scanln(&c.index, &c.name, &c.ttl, &c.wait, &c.work, &c.event, &c.delay); err != nil {
			break
		}
		threads <- struct{}{}
		all.Add(1)
		go func() {
			defer all.Done()
			c.run()
			<-threads
		}()
	}
	all.Wait()
	for hasClientGoroutines() {
		time.Sleep(50 * time.Millisecond)
	}
	fmt.Println("done")
	fmt.Scanln()
}
