// Counter hands out run numbers from one small object. Conditional puts keep two callers from getting the same one.
//
// Start `quarry up --gateway`, export the variables that it prints, and run this in client/go:
//
//	go run ./examples/counter
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"

	"quarry"
)

const namespace = "example-counters"

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	client, err := quarry.New(quarry.ConfigFromEnv())
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.CreateObjects(ctx, namespace, quarry.NamespaceOptions{Overwrite: true})
	if err != nil && !errors.Is(err, quarry.ErrExists) {
		return err
	}

	for {
		number, err := increment(ctx, client.Objects(namespace), "runs")
		if errors.Is(err, quarry.ErrChanged) || errors.Is(err, quarry.ErrExists) {
			continue // Another caller took this number.
		}
		if err == nil {
			fmt.Println("run number", number)
		}
		return err
	}
}

// increment adds one to the counter, unless another caller changes it between the get and the put.
func increment(ctx context.Context, objects quarry.Objects, key string) (int, error) {
	number, condition := 0, quarry.PutOptions{IfAbsent: true}
	current, err := objects.Get(ctx, key, quarry.GetOptions{})
	if err == nil {
		defer current.Close()
		condition = quarry.PutOptions{IfETag: current.Stat.ETag}
		_, err = fmt.Fscan(current, &number)
	}
	if err != nil && !errors.Is(err, quarry.ErrNotFound) {
		return 0, err
	}
	next := strings.NewReader(fmt.Sprint(number + 1))
	_, err = objects.Put(ctx, key, next, next.Size(), condition)
	return number + 1, err
}
