package main

import (
	"fmt"
	"os"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

var codecs = map[string]kgo.CompressionCodec{
	"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(),
	"lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
}

func produceChecks() {
	acks := map[string]kgo.Acks{"0": kgo.NoAck(), "1": kgo.LeaderAck(), "all": kgo.AllISRAcks()}
	levels := []string{"0", "1", "all"}
	if os.Getenv("RESTART_SECONDS") != "" {
		levels = levels[1:]
	}
	for _, codec := range []string{"none", "gzip", "snappy", "lz4", "zstd"} {
		for _, level := range levels {
			check(fmt.Sprintf("produce %s acks=%s", codec, level), func() {
				opts := []kgo.Opt{kgo.RequiredAcks(acks[level]), kgo.DisableIdempotentWrite()}
				produceAndVerify(codec+"-"+level, level != "0", append(opts, kgo.ProducerBatchCompression(codecs[codec]))...)
			})
		}
		check("produce "+codec+" idempotent", func() {
			produceAndVerify(codec+"-idempotent", true, kgo.ProducerBatchCompression(codecs[codec]))
		})
		check("produce "+codec+" 900 KB records", func() { large(codec) })
	}
	check("many small records keep their order", manySmall)
	check("keys go to their murmur2 partition", keyPartitioning)
	check("auto-create by produce", autoCreate)
	check("record over max.message.bytes is rejected", oversized)
}

func produceAndVerify(label string, offsetsKnown bool, opts ...kgo.Opt) {
	t := topic("shapes-"+label, 3)
	c := client(opts...)
	defer c.Close()
	sent := sampleRecords(t, 3)
	send(c, sent)
	more := sampleRecords(t, 3)
	send(c, more)
	sent = append(sent, more...)
	assertSameRecords(sent, readAll(t, len(sent)), offsetsKnown)
}

func large(codec string) {
	t := topic("large-"+codec, 1)
	c := client(kgo.ProducerBatchCompression(codecs[codec]))
	defer c.Close()
	var sent []*kgo.Record
	for i := 0; i < 4; i++ {
		// Send one record per batch, because two would exceed max.message.bytes.
		r := &kgo.Record{Topic: t, Value: randomBytes(900_000)}
		send(c, []*kgo.Record{r})
		sent = append(sent, r)
	}
	assertSameRecords(sent, readAll(t, len(sent)), true)
	assertSameRecords(sent, readAll(t, len(sent), kgo.FetchMaxBytes(100), kgo.FetchMaxPartitionBytes(100)), true)
}

func manySmall() {
	t := topic("small", 4)
	c := client(kgo.ProducerBatchMaxBytes(4096))
	defer c.Close()
	var sent []*kgo.Record
	for i := 0; i < 40_000; i++ {
		sent = append(sent, &kgo.Record{Topic: t, Partition: int32(i % 4), Value: []byte(strconv.Itoa(i))})
	}
	send(c, sent)
	assertSameRecords(sent, readAll(t, len(sent)), true)
}

func keyPartitioning() {
	t := topic("placement", 7)
	c := client(kgo.RecordPartitioner(kgo.StickyKeyPartitioner(nil)))
	defer c.Close()
	var sent []*kgo.Record
	for i := 0; i < 300; i++ {
		sent = append(sent, &kgo.Record{Topic: t, Key: []byte(fmt.Sprintf("user-%d", i%30)), Value: randomBytes(20)})
	}
	send(c, sent)
	assertSameRecords(sent, readAll(t, len(sent)), true)
	byKey := map[string]int32{}
	for _, r := range sent {
		before, seen := byKey[string(r.Key)]
		require(!seen || before == r.Partition, "key %s in two partitions", r.Key)
		byKey[string(r.Key)] = r.Partition
	}
	// The Java client must choose the same partition for this key.
	requireEqual(int32(javaPartition([]byte("user-7"), 7)), byKey["user-7"], "partition of user-7")
}

// javaPartition computes the partition of a key as the Java client does, with Utils.murmur2.
func javaPartition(key []byte, partitions int) int {
	const m, r = 0x5bd1e995, 24
	h := uint32(0x9747b28c) ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		k := uint32(key[0]) | uint32(key[1])<<8 | uint32(key[2])<<16 | uint32(key[3])<<24
		k *= m
		k ^= k >> r
		k *= m
		h = h*m ^ k
	}
	switch len(key) {
	case 3:
		h ^= uint32(key[2]) << 16
		fallthrough
	case 2:
		h ^= uint32(key[1]) << 8
		fallthrough
	case 1:
		h = (h ^ uint32(key[0])) * m
	}
	h ^= h >> 13
	h *= m
	h ^= h >> 15
	return int(h&0x7fffffff) % partitions
}

func autoCreate() {
	t := name("auto")
	c := client(kgo.AllowAutoTopicCreation())
	defer c.Close()
	sent := []*kgo.Record{{Topic: t, Value: []byte("first")}}
	send(c, sent)
	assertSameRecords(sent, readAll(t, 1), true)
}

func oversized() {
	t := topic("oversized", 1)
	c := client(kgo.ProducerBatchCompression(kgo.NoCompression()))
	defer c.Close()
	err := c.ProduceSync(withTimeout(timeout), &kgo.Record{Topic: t, Value: randomBytes(2_000_000)}).FirstErr()
	assertFails(kerr.MessageTooLarge, err, "2 MB record")
	sent := []*kgo.Record{{Topic: t, Value: []byte("small")}}
	send(c, sent)
	requireEqual(int64(0), sent[0].Offset, "offset after the rejected record")
}
