// Checkpoint saves the files of a training step, and then a marker that tells readers that the step is complete.
//
// Start `quarry up --gateway`, export the variables that it prints, and run this in client/go:
//
//	go run ./examples/checkpoint
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"

	"quarry"
)

const namespace = "example-checkpoints"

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
	// Overwrite lets a second run save the same step again.
	_, err = client.CreateObjects(ctx, namespace, quarry.NamespaceOptions{Overwrite: true})
	if err != nil && !errors.Is(err, quarry.ErrExists) {
		return err
	}
	objects := client.Objects(namespace)

	// Each put returns once two nodes have the object on disk. Its upload continues in the background.
	var parts []quarry.Stat
	for rank := 0; rank < 2; rank++ {
		weights := bytes.NewReader(bytes.Repeat([]byte{byte(rank)}, 4<<20))
		key := fmt.Sprintf("step-100/rank-%d.bin", rank)
		part, err := objects.Put(ctx, key, weights, weights.Size(), quarry.PutOptions{})
		if err != nil {
			return err
		}
		parts = append(parts, part)
	}

	// The origin gets a marker only after the objects that it names, so one wait covers the whole step.
	note := bytes.NewReader([]byte("2 ranks"))
	if _, err := objects.Put(ctx, "step-100/done", note, note.Size(), quarry.PutOptions{After: parts}); err != nil {
		return err
	}
	marker, err := objects.Persist(ctx, "step-100/done")
	if err != nil {
		return err
	}
	fmt.Println(marker.Key, "is", marker.State)

	return quarry.Walk(ctx, objects, "step-100/", func(stat quarry.Stat) error {
		fmt.Println(stat.Key, "has", stat.Size, "bytes")
		return nil
	})
}
