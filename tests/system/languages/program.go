package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"time"

	"example/holdfast"
)

func main() {
	http.DefaultClient.Timeout = time.Nanosecond // The program's own limits must not reach the lock.
	var client holdfast.Client
	ttl, _ := time.ParseDuration(os.Args[1] + "s")
	options, names := holdfast.Options{TTL: ttl, Wait: 10 * time.Minute}, os.Args[2:]
	for i, name := range names {
		err := client.WithLock(context.Background(), name, options, func(lock *holdfast.Lock) error {
			fmt.Println("held", lock.Token)
			if i < len(names)-1 {
				<-lock.Context().Done()
			}
			return nil
		})
		var lost *holdfast.LockLost
		if errors.As(err, &lost) {
			fmt.Println("lost")
		} else if err != nil {
			panic(err)
		}
	}
	fmt.Println("released")
}
