package tests

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// A user's second run finds what the first one left.
func TestEachExampleRunsTwice(t *testing.T) {
	if gateway.Socket == "" {
		t.Skip("QUARRY_BINARY is not set")
	}
	archive := "samples.zip has 100 members, and 42.txt says \"sample 42\"\n"
	checkpoint := "step-100/done is uploaded\nstep-100/done has 7 bytes\n" +
		"step-100/rank-0.bin has 4194304 bytes\nstep-100/rank-1.bin has 4194304 bytes\n"
	outputs := map[string][2]string{
		"archive":    {archive, archive},
		"checkpoint": {checkpoint, checkpoint},
		"counter":    {"run number 1\n", "run number 2\n"},
	}

	programs := t.TempDir()
	if output, err := exec.Command("go", "build", "-o", programs, "../examples/...").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	for _, program := range must(os.ReadDir(programs)) {
		t.Run(program.Name(), func(t *testing.T) {
			for _, expected := range outputs[program.Name()] {
				command := exec.Command(filepath.Join(programs, program.Name()))
				command.Env = []string{
					"QUARRY_GATEWAY_SOCKET=" + gateway.Socket,
					"AWS_ENDPOINT_URL=" + gateway.Endpoint,
					"AWS_ACCESS_KEY_ID=" + gateway.AccessKey,
					"AWS_SECRET_ACCESS_KEY=" + gateway.SecretKey,
				}
				output, err := command.CombinedOutput()
				equal(t, err, nil)
				equal(t, string(output), expected)
			}
		})
	}
}
