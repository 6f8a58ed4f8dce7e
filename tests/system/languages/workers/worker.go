package main

import (
	"context"
	"fmt"
	"os"
	"syscall"
	"time"

	"example/holdfast"
)

func main() {
	// Go's runtime aborts any program for which it cannot start a thread. These calls leave it idle ones.
	for i := 0; i < 12; i++ {
		go syscall.Select(0, nil, nil, nil, &syscall.Timeval{Usec: 300_000})
	}
	ttl, _ := time.ParseDuration(os.Args[2] + "s")
	step, _ := time.ParseDuration(os.Args[3] + "s")
	var client holdfast.Client
	options := holdfast.Options{TTL: ttl, Wait: 10 * time.Minute}
	err := client.WithLock(context.Background(), os.Args[1], options, func(lock *holdfast.Lock) error {
		fmt.Println("held", lock.Token)
		for lock.Context().Err() == nil {
			if _, err := os.Stat(os.Args[4]); err == nil {
				return nil
			}
			time.Sleep(step)
		}
		fmt.Println("lost")
		return nil
	})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Println("released")
}
