package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"example/holdfast"
)

func cycle(name string) {
	options := holdfast.Options{TTL: 2 * time.Minute, Wait: 4 * time.Minute}
	err := holdfast.Client{}.WithLock(context.Background(), name, options, func(*holdfast.Lock) error { return nil })
	var lost *holdfast.LockLost
	if errors.As(err, &lost) {
		fmt.Println(lost.Reason)
	} else if err != nil {
		panic(err)
	}
}

func main() {
	for {
		var threads, count int
		var name string
		if _, err := fmt.Scan(&threads, &count, &name); err != nil {
			return
		}
		var all sync.WaitGroup
		for thread := 0; thread < threads; thread++ {
			all.Add(1)
			go func(name string) {
				defer all.Done()
				for i := 0; i < count; i++ {
					cycle(name)
				}
			}(fmt.Sprint(name, "/", thread))
		}
		all.Wait()
		fmt.Println("done")
	}
}
