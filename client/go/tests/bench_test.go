package tests

import (
	"flag"
	"io"
	"os"
	"path/filepath"
	"testing"

	"quarry"
)

var mebibytes = flag.Int("mib", 1024, "the size of the benchmarks' object")

// measure times puts of a cached file with two copies, and without uploads.
func measure(b *testing.B, route string, store func(quarry.Objects, *os.File, int64, quarry.PutOptions) error) {
	objects, block := create(b, route, once), payload(1<<20)
	file := must(os.Create(filepath.Join(b.TempDir(), "file")))
	defer file.Close()
	for n := 0; n < *mebibytes; n++ {
		must(file.WriteString(block))
	}
	must(0, file.Sync())
	size := int64(*mebibytes) << 20
	b.SetBytes(size)
	b.ResetTimer()
	for n := 0; n < b.N; n++ {
		must(0, store(objects, file, size, quarry.PutOptions{Upload: quarry.UploadNever}))
		b.StopTimer()
		must(objects.Delete(ctx, "key"))
		b.StartTimer()
	}
	b.StopTimer()
}

func BenchmarkPutFile(b *testing.B) {
	measure(b, "socket", func(objects quarry.Objects, file *os.File, size int64, options quarry.PutOptions) error {
		return errorOf(objects.PutFile(ctx, "key", file, 0, size, options))
	})
}

func BenchmarkPut(b *testing.B) {
	for _, route := range []string{"socket", "tcp"} {
		b.Run(route, func(b *testing.B) {
			measure(b, route, func(objects quarry.Objects, file *os.File, size int64, options quarry.PutOptions) error {
				return errorOf(objects.Put(ctx, "key", io.NewSectionReader(file, 0, size), size, options))
			})
		})
	}
}
