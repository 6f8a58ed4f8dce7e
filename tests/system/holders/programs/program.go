package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"
	"unsafe"

	"example/holdfast"
)

// now reads CLOCK_MONOTONIC, which package time does not expose.
func now() string {
	var t syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, 1, uintptr(unsafe.Pointer(&t)), 0)
	return fmt.Sprintf("%d.%09d", t.Sec, t.Nsec)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func saveLate(lock *holdfast.Lock) any {
	var lost *holdfast.LockLost
	if err := lock.SaveCheckpoint(context.Background(), "late"); !errors.As(err, &lost) {
		return err
	}
	return "refused"
}

func work(lock *holdfast.Lock, finish string) error {
	fmt.Println("granted", now(), lock.Token)
	_, saves := os.LookupEnv("PYTEST_SAVES")
	if saves {
		loaded, err := lock.LoadCheckpoint(lock.Context())
		if err == nil {
			err = lock.SaveCheckpoint(lock.Context(), fmt.Sprint(lock.Token))
		}
		if err != nil {
			return err
		}
		fmt.Println("saved", now(), loaded)
	}
	for !exists(finish) {
		at := now()
		if lock.Context().Err() != nil {
			fmt.Println("lost", now(), "context", lock.Lost())
			if saves {
				fmt.Println("saved_late", now(), saveLate(lock))
			}
			break
		}
		fmt.Println("relies", at)
		time.Sleep(50 * time.Millisecond)
	}
	time.Sleep(300 * time.Millisecond)
	fmt.Println("stopped", now())
	return nil
}

var errSkipped = errors.New("the job was skipped")

func run(ctx context.Context, recipe, name string, options holdfast.Options, work func(*holdfast.Lock) error) error {
	var client holdfast.Client
	switch recipe {
	case "once": // The window is shorter than any run, so that every caller is due.
		job := holdfast.Job{Every: 200 * time.Millisecond, Retry: true, TTL: options.TTL, Wait: options.Wait}
		outcome, err := client.Once(ctx, name, job, func(run *holdfast.Run) error { return work(run.Lock) })
		if err == nil && outcome != holdfast.Ran {
			return errSkipped
		}
		return err
	case "election":
		options.Wait += time.Nanosecond // 0 would have no limit.
		return client.Election(name).Lead(ctx, "", options, func(l *holdfast.Leadership) error { return work(l.Lock) })
	}
	return client.WithLock(ctx, name, options, work)
}

func hold(recipe, name string, options holdfast.Options, finish string) string {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	err := run(ctx, recipe, name, options, func(lock *holdfast.Lock) error { return work(lock, finish) })
	var lost *holdfast.LockLost
	var problem *holdfast.Problem
	switch {
	case err == nil:
		return "ok"
	case errors.As(err, &lost):
		return "lost"
	case err == errSkipped, errors.As(err, &problem) && problem.Code == "lock-timeout":
		return "timeout"
	case errors.Is(err, context.Canceled):
		return "cancelled"
	}
	return "error " + err.Error()
}

func main() {
	ttl, _ := time.ParseDuration(os.Args[2] + "s")
	wait, _ := time.ParseDuration(os.Args[3] + "s")
	outcome := hold(os.Args[5], os.Args[1], holdfast.Options{TTL: ttl, Wait: wait}, os.Args[4])
	fmt.Println("ended", now(), outcome)
	io.Copy(io.Discard, os.Stdin)
}
