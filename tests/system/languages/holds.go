package main

import (
	"context"
	"fmt"
	"time"

	"example/holdfast"
)

func hold(kind, name string) error {
	ctx, client := context.Background(), holdfast.Client{}
	options := holdfast.Options{TTL: 2 * time.Minute, Wait: time.Minute}
	work := func(*holdfast.Lock) error {
		fmt.Println("held")
		_, err := fmt.Scan(new(string))
		return err
	}
	switch kind {
	case "lock":
		return client.WithLock(ctx, name, options, work)
	case "shared":
		return client.With(holdfast.Shared()).WithLock(ctx, name, options, work)
	case "election":
		return client.Election(name).Lead(ctx, "", options, func(l *holdfast.Leadership) error { return work(l.Lock) })
	}
	job := holdfast.Job{Every: time.Hour, Retry: kind == "job-with-retry", TTL: options.TTL, Wait: options.Wait}
	_, err := client.Once(ctx, name, job, func(run *holdfast.Run) error { return work(run.Lock) })
	return err
}

func main() {
	for {
		var kind, name string
		if _, err := fmt.Scan(&kind, &name); err != nil {
			return
		}
		if err := hold(kind, name); err != nil {
			panic(err)
		}
		fmt.Println("released")
	}
}
