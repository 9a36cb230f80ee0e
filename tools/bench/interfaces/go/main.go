// Calls times objects from Go for breadth.py, and prints the seconds of each step as JSON:
//
//	calls quarry|s3 BUCKET PREFIX
//
// The environment names the gateway or the S3 server, as for quarry.ConfigFromEnv.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"time"

	"quarry"
)

// These equal the sizes of `quarry bench object --filter object/calls`.
const (
	calls      = 200
	smallBytes = 2000
	largeBytes = 256 << 20
	rangeBytes = 4096
)

type store interface {
	put(key string, data []byte) error
	// get returns the whole object if length is zero.
	get(key string, offset, length int64) (io.ReadCloser, error)
}

type gateway struct{ objects quarry.Objects }

func (g gateway) put(key string, data []byte) error {
	_, err := g.objects.Put(context.Background(), key, bytes.NewReader(data), int64(len(data)), quarry.PutOptions{})
	return err
}

func (g gateway) get(key string, offset, length int64) (io.ReadCloser, error) {
	return g.objects.Get(context.Background(), key, quarry.GetOptions{Offset: offset, Length: length})
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: calls quarry|s3 BUCKET PREFIX")
	}
	config, bucket, prefix := quarry.ConfigFromEnv(), os.Args[2], os.Args[3]
	var s store = newBucket(config, bucket)
	if os.Args[1] == "quarry" {
		client, err := quarry.New(config)
		check(err)
		defer client.Close()
		s = gateway{client.Objects(bucket)}
	}
	check(json.NewEncoder(os.Stdout).Encode(measure(s, prefix)))
}

func measure(s store, prefix string) map[string]float64 {
	source, target := make([]byte, largeBytes), bytes.Repeat([]byte{1}, largeBytes)
	rand.Read(source)
	seconds := map[string]float64{}
	timed := func(step string, count int, call func(at int)) {
		began := time.Now()
		for at := 0; at < count; at++ {
			call(at)
		}
		seconds[step] = time.Since(began).Seconds()
	}
	read := func(key string, offset, length int, into []byte) {
		body, err := s.get(key, int64(offset), int64(length))
		check(err)
		defer body.Close()
		_, err = io.ReadFull(body, into)
		check(err)
		// The connection is reused only after the end of the body.
		_, err = io.Copy(io.Discard, body)
		check(err)
	}
	verify := func(offset, length int) {
		if !bytes.Equal(source[offset:][:length], target[:length]) {
			log.Fatal("a get returned other bytes")
		}
	}
	small, large := func(at int) string { return fmt.Sprintf("%s/%d", prefix, at) }, prefix+"/large"

	check(s.put(prefix+"/warm-up", source[:smallBytes]))
	timed("put-small", calls, func(at int) { check(s.put(small(at), source[at:][:smallBytes])) })
	timed("get-small", calls, func(at int) {
		read(small(at), 0, 0, target[:smallBytes])
		verify(at, smallBytes)
	})
	timed("put-large", 1, func(int) { check(s.put(large, source)) })
	timed("get-large", 1, func(int) { read(large, 0, 0, target) })
	verify(0, largeBytes)
	timed("ranges", calls, func(int) {
		offset := rand.Intn(largeBytes - rangeBytes)
		read(large, offset, rangeBytes, target[:rangeBytes])
		verify(offset, rangeBytes)
	})
	return seconds
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
