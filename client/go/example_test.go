package quarry_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"strings"

	"quarry"
	"quarry/quarrytest"
)

// The examples use the fake. With a gateway, the namespace comes from Client.Objects.
func Example() {
	ctx, objects := context.Background(), quarrytest.New(quarry.NamespaceOptions{})

	part, err := objects.Put(ctx, "step-1/part", strings.NewReader("weights"), 7, quarry.PutOptions{})
	if err != nil {
		log.Fatal(err)
	}
	marker := quarry.PutOptions{After: []quarry.Stat{part}}
	if _, err := objects.Put(ctx, "step-1/done", nil, 0, marker); err != nil {
		log.Fatal(err)
	}
	stat, err := objects.Persist(ctx, "step-1/done")
	fmt.Println(stat.State, err)

	_, err = objects.Put(ctx, "step-1/part", strings.NewReader("other"), 5, quarry.PutOptions{})
	fmt.Println(errors.Is(err, quarry.ErrExists))
	// Output:
	// uploaded <nil>
	// true
}

func ExampleObjects_putFile() {
	ctx, objects := context.Background(), quarrytest.New(quarry.NamespaceOptions{})

	file, err := os.Open("go.mod")
	if err != nil {
		log.Fatal(err)
	}
	defer file.Close()
	stat, err := objects.PutFile(ctx, "head", file, 0, 6, quarry.PutOptions{Upload: quarry.UploadManual})
	fmt.Println(stat.Size, stat.State, err)
	// Output: 6 manual <nil>
}

func ExampleFS() {
	ctx, objects := context.Background(), quarrytest.New(quarry.NamespaceOptions{})
	for _, key := range []string{"step-1/done", "step-2/part", "step-3/done"} {
		if _, err := objects.Put(ctx, key, nil, 0, quarry.PutOptions{}); err != nil {
			log.Fatal(err)
		}
	}

	fmt.Println(fs.Glob(quarry.FS(ctx, objects), "step-*/done"))
	// Output: [step-1/done step-3/done] <nil>
}
