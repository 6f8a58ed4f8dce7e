// For each line "THREADS COUNT NAME", runs COUNT cycles of the argument's kind in each thread, and prints "done".
package main

import (
	"context"
	"fmt"
	"os"
	"sync"

	"example/holdfast"
)

func cycle(name string) (err error) {
	var client holdfast.Client
	ctx := context.Background()
	switch os.Args[1] {
	case "job":
		job := holdfast.Job{Schedule: "0 6 * * mon-fri", Timezone: "Europe/Berlin"}
		_, err = client.Once(ctx, name, job, func(*holdfast.Run) error { return nil })
		return err
	case "election":
		return client.Election(name).Lead(ctx, "value", holdfast.Options{}, func(*holdfast.Leadership) error { return nil })
	}
	return client.WithLock(ctx, name, holdfast.Options{}, func(*holdfast.Lock) error { return nil })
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
			go func(thread int) {
				defer all.Done()
				for i := 0; i < count; i++ {
					if err := cycle(fmt.Sprint(name, "/", thread, "/", i)); err != nil {
						fmt.Println(err)
					}
				}
			}(thread)
		}
		all.Wait()
		fmt.Println("done")
	}
}
