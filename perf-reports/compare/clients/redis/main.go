// A load generator for the Redis Streams workloads that redis-benchmark cannot run. It prints its results as one line
// of JSON, and is built with ../common.go.
//
// Usage: redisload ADDRESS consume|latency KEY RECORDS SIZE ARGUMENT
//
//   - consume reads RECORDS entries from the streams KEY0 to KEY5 with XREAD COUNT ARGUMENT.
//   - latency adds ARGUMENT entries per second to KEY0, and measures from each intended send time until XREAD BLOCK
//     returns the entry on a second connection.
package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"time"
)

const streams = 6

// connection is a minimal RESP2 client.
type connection struct {
	socket net.Conn
	reader *bufio.Reader
}

func dial(address string) *connection {
	socket, err := net.Dial("tcp", address)
	must(err)
	return &connection{socket, bufio.NewReaderSize(socket, 1<<20)}
}

func (c *connection) send(words ...string) {
	var out bytes.Buffer
	fmt.Fprintf(&out, "*%d\r\n", len(words))
	for _, word := range words {
		fmt.Fprintf(&out, "$%d\r\n%s\r\n", len(word), word)
	}
	_, err := c.socket.Write(out.Bytes())
	must(err)
}

// readResponse reads one response and calls bulk for each bulk string. The bytes are valid only during the call.
func (c *connection) readResponse(scratch *[]byte, bulk func([]byte)) {
	line, err := c.reader.ReadSlice('\n')
	must(err)
	kind, rest := line[0], string(line[1:len(line)-2])
	switch kind {
	case '-':
		must(errors.New(rest))
	case '$':
		if length := parseInt(rest); length >= 0 {
			if cap(*scratch) < length+2 {
				*scratch = make([]byte, length+2)
			}
			body := (*scratch)[:length+2]
			_, err := io.ReadFull(c.reader, body)
			must(err)
			bulk(body[:length])
		}
	case '*':
		for range max(parseInt(rest), 0) {
			c.readResponse(scratch, bulk)
		}
	}
}

func isID(word []byte) bool {
	dash := bytes.IndexByte(word, '-')
	if dash <= 0 || len(word) > 40 {
		return false
	}
	for i, letter := range word {
		if i != dash && (letter < '0' || letter > '9') {
			return false
		}
	}
	return true
}

// read sends one XREAD and calls onValue for each entry. It returns the last entry ID and the number of entries.
func (c *connection) read(key, after string, options []string, scratch *[]byte, onValue func([]byte)) (string, int) {
	c.send(append(append([]string{"XREAD"}, options...), "STREAMS", key, after)...)
	last, values := after, 0
	c.readResponse(scratch, func(word []byte) {
		switch {
		case isID(word):
			last = string(word)
		case len(word) > 1 && string(word) != key:
			values++
			onValue(word)
		}
	})
	return last, values
}

func consume(address, key string, records, batch int) {
	reader := dial(address)
	var scratch []byte
	started := time.Now()
	received, total, options := 0, 0, []string{"COUNT", strconv.Itoa(batch)}
	ids := make([]string, streams)
	for i := range ids {
		ids[i] = "0-0"
	}
	for received < records {
		before := received
		for i := range ids {
			if ids[i] == "" {
				continue
			}
			last, values := reader.read(key+strconv.Itoa(i), ids[i], options, &scratch, func(value []byte) { total += len(value) })
			ids[i] = last
			if received += values; values < batch {
				ids[i] = ""
			}
		}
		if received == before {
			must(fmt.Errorf("the streams end after %d records", received))
		}
	}
	report(received, total, time.Since(started), nil)
}

func latency(address, key string, records, size, rate int) {
	key += "0"
	latencies := make([]float64, 0, records)
	reader, writer := dial(address), dial(address)
	done := make(chan bool)
	go func() {
		var scratch []byte
		options := []string{"COUNT", "1000", "BLOCK", "5000"}
		for after := "0-0"; len(latencies) < records; {
			after, _ = reader.read(key, after, options, &scratch, func(value []byte) {
				due, err := strconv.ParseInt(string(value[:19]), 10, 64)
				must(err)
				latencies = append(latencies, float64(time.Now().UnixNano()-due)/1e6)
			})
		}
		close(done)
	}()
	go func() {
		var scratch []byte
		for range records {
			writer.readResponse(&scratch, func([]byte) {})
		}
	}()
	filler := string(bytes.Repeat([]byte{'x'}, size-19))
	started := time.Now()
	for i := range records {
		due := started.Add(time.Duration(float64(i) * 1e9 / float64(rate)))
		sleepUntil(due)
		writer.send("XADD", key, "*", "v", strconv.FormatInt(due.UnixNano(), 10)+filler)
	}
	select {
	case <-done:
	case <-time.After(time.Minute):
		must(fmt.Errorf("%d of %d records arrived", len(latencies), records))
	}
	report(records, records*size, time.Since(started), latencies)
}

func main() {
	if len(os.Args) != 7 {
		must(errors.New("usage: redisload ADDRESS consume|latency KEY RECORDS SIZE ARGUMENT"))
	}
	key, records, size, argument := os.Args[3], parseInt(os.Args[4]), parseInt(os.Args[5]), parseInt(os.Args[6])
	switch os.Args[2] {
	case "consume":
		consume(os.Args[1], key, records, argument)
	case "latency":
		latency(os.Args[1], key, records, size, argument)
	default:
		must(fmt.Errorf("unknown mode: %s", os.Args[2]))
	}
}
