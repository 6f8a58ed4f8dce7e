package main

import (
	"bufio"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"example/holdfast"
)

var (
	client    holdfast.Client
	input     = bufio.NewScanner(os.Stdin)
	errFailed = errors.New("the work has failed")
)

func ms(text string) time.Duration {
	d, _ := time.ParseDuration(text + "ms")
	return d
}

func once(ctx context.Context, name string, args []string) error {
	job := holdfast.Job{
		Every: ms(args[0]), Schedule: args[1], Timezone: args[2], Retry: args[3] == "true", TTL: ms(args[4]), Wait: ms(args[5]),
	}
	outcome, err := client.Once(ctx, name, job, func(run *holdfast.Run) error {
		fmt.Println("running", run.Token, run.Window.UnixMilli())
		if input.Scan(); input.Text() == "fail" {
			return errFailed
		}
		return nil
	})
	if err == nil && outcome == holdfast.Ran {
		fmt.Println("ran")
	} else if err == nil {
		fmt.Println("skipped", outcome == holdfast.Running)
	}
	return err
}

func lead(ctx context.Context, name string, args []string) error {
	lines := make(chan string)
	go func() {
		for input.Scan() && input.Text() != "resign" {
			lines <- input.Text()
		}
		close(lines)
	}()
	err := client.Election(name).Lead(ctx, args[0], holdfast.Options{TTL: ms(args[1])}, func(l *holdfast.Leadership) error {
		fmt.Println("leading", l.Token)
		for {
			select {
			case <-l.Context().Done():
				return nil
			case value, ok := <-lines:
				if !ok {
					return nil
				}
				if err := l.Proclaim(ctx, value); err != nil {
					return err
				}
				fmt.Println("proclaimed")
			}
		}
	})
	if err == nil {
		fmt.Println("resigned")
	}
	return err
}

func race(ctx context.Context, l *holdfast.Leadership) (err error) {
	results := make(chan error, 5)
	for n := 1; n <= 5; n++ {
		go func(n int) { results <- l.SaveCheckpoint(ctx, strconv.Itoa(n)) }(n)
		time.Sleep(50 * time.Millisecond)
	}
	for n := 1; n <= 5 && err == nil; n++ {
		err = <-results
	}
	return err
}

func checkpoint(ctx context.Context, name string) error {
	l, err := client.Election(name).Campaign(ctx, "", holdfast.Options{TTL: time.Minute})
	if err != nil {
		return err
	}
	for fmt.Println("leading", l.Token); input.Scan(); err = nil {
		result := "ok"
		switch command, argument, _ := strings.Cut(input.Text(), " x"); command {
		case "load":
			result, err = l.LoadCheckpoint(ctx)
			result = fmt.Sprintf("x%x", result)
		case "save":
			data, _ := hex.DecodeString(argument)
			err = l.SaveCheckpoint(ctx, string(data))
		case "invalid":
			err = l.SaveCheckpoint(ctx, "\xff")
		case "race":
			err = race(ctx, l)
		case "release":
			l.Release()
		}
		var lost *holdfast.LockLost
		var problem *holdfast.Problem
		if errors.As(err, &lost) && l.Lost() != "" {
			result = "lost"
		} else if errors.As(err, &problem) {
			result = "error " + problem.Code
		} else if err != nil {
			result = "error " + err.Error()
		}
		fmt.Println(result)
	}
	return nil
}

func count(ctx context.Context, name string, ttl time.Duration) error {
	for {
		err := client.Election(name).Lead(ctx, "", holdfast.Options{TTL: ttl}, func(l *holdfast.Leadership) error {
			data, err := l.LoadCheckpoint(ctx)
			if err != nil {
				return err
			}
			loaded, _ := strconv.Atoi(data)
			fmt.Println("loaded", l.Token, loaded)
			for value := loaded + 1; value <= loaded+3; value++ {
				time.Sleep(20 * time.Millisecond)
				if err := l.SaveCheckpoint(ctx, strconv.Itoa(value)); err != nil {
					return err
				}
				fmt.Println("saved", l.Token, value)
			}
			return nil
		})
		if err != nil {
			fmt.Println("failed", err)
		}
	}
}

func show(leader holdfast.Leader, err error) error {
	if errors.Is(err, holdfast.ErrNoLeader) {
		fmt.Println("none")
		return nil
	}
	if err == nil {
		fmt.Printf("leader %d x%x\n", leader.Token, leader.Value)
	}
	return err
}

func run(ctx context.Context, action, name string, args []string) (err error) {
	switch action {
	case "once":
		return once(ctx, name, args)
	case "lead":
		return lead(ctx, name, args)
	case "checkpoint":
		return checkpoint(ctx, name)
	case "count":
		return count(ctx, name, ms(args[0]))
	case "leader":
		return show(client.Election(name).Leader(ctx))
	}
	for each := range client.Election(name).Observe(ctx) {
		err = show(each.Leader, each.Err)
	}
	return err
}

func main() {
	var lost *holdfast.LockLost
	var problem *holdfast.Problem
	switch err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3:]); {
	case errors.As(err, &lost):
		fmt.Println("lost")
	case errors.Is(err, errFailed):
		fmt.Println("failed")
	case errors.As(err, &problem):
		fmt.Printf("error %s\n%v\n", problem.Code, err)
	case err != nil:
		fmt.Println("error", err)
	}
}
