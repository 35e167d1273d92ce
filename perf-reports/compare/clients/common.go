// Helpers that the Go load generators share.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"runtime"
	"sort"
	"strconv"
	"syscall"
	"time"
)

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func parseInt(text string) int {
	value, err := strconv.Atoi(text)
	must(err)
	return value
}

func payload(size int) []byte {
	letters := make([]byte, size)
	random := uint64(88172645463325252)
	for i := range letters {
		random ^= random << 13
		random ^= random >> 7
		random ^= random << 17
		letters[i] = 'A' + byte((random>>33)%26)
	}
	return letters
}

func report(records, bytes int, elapsed time.Duration, latencies []float64) {
	result := map[string]any{"records": records, "bytes": bytes, "seconds": elapsed.Seconds()}
	if len(latencies) > 0 {
		sort.Float64s(latencies)
		at := func(quantile float64) float64 {
			return latencies[min(int(quantile*float64(len(latencies))), len(latencies)-1)]
		}
		result["p50_ms"], result["p99_ms"] = at(.5), at(.99)
		result["p999_ms"], result["max_ms"] = at(.999), at(1)
	}
	must(json.NewEncoder(os.Stdout).Encode(result))
}

// sleepUntil avoids time.Sleep, which can be a millisecond late. That delay would count as the broker's latency.
func sleepUntil(due time.Time) {
	// Let the client library send the previous message before this thread blocks.
	runtime.Gosched()
	for left := time.Until(due); left > 0; left = time.Until(due) {
		duration := syscall.NsecToTimespec(left.Nanoseconds())
		_ = syscall.Nanosleep(&duration, nil)
	}
}
