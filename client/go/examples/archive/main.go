// Archive stores a local zip file, and then reads one of its members without fetching the others.
//
// Start `quarry up --gateway`, export the variables that it prints, and run this in client/go:
//
//	go run ./examples/archive
package main

import (
	"archive/zip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"os"

	"quarry"
)

const namespace, key = "example-datasets", "samples.zip"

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
	// Overwrite lets a second run replace the object.
	_, err = client.CreateObjects(ctx, namespace, quarry.NamespaceOptions{Overwrite: true})
	if err != nil && !errors.Is(err, quarry.ErrExists) {
		return err
	}
	objects := client.Objects(namespace)

	local, err := os.CreateTemp("", "samples-*.zip")
	if err != nil {
		return err
	}
	defer os.Remove(local.Name())
	defer local.Close()
	if err := writeSamples(local); err != nil {
		return err
	}
	// PutFile hands the descriptor to the gateway over its Unix socket, so the bytes do not pass through this process.
	if _, err := quarry.PutFile(ctx, objects, key, local, 0, quarry.ToEnd, quarry.PutOptions{}); err != nil {
		return err
	}

	// An open object is an io.ReaderAt, so package zip fetches only the directory and the member that it needs.
	remote, err := quarry.Open(ctx, objects, key)
	if err != nil {
		return err
	}
	defer remote.Close()
	archive, err := zip.NewReader(remote, remote.Size())
	if err != nil {
		return err
	}
	sample, err := fs.ReadFile(archive, "42.txt")
	if err != nil {
		return err
	}
	fmt.Printf("%s has %d members, and 42.txt says %q\n", key, len(archive.File), sample)
	return nil
}

func writeSamples(file io.Writer) error {
	archive := zip.NewWriter(file)
	for number := 0; number < 100; number++ {
		member, err := archive.Create(fmt.Sprint(number, ".txt"))
		if err != nil {
			return err
		}
		if _, err := fmt.Fprint(member, "sample ", number); err != nil {
			return err
		}
	}
	return archive.Close()
}
