// This program runs franz-go's share consumers and prints what happens to them: see ../../README.md.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	given := map[string]string{}
	for _, arg := range os.Args[1:] {
		key, value, _ := strings.Cut(arg, "=")
		given[key] = value
	}
	info, _ := debug.ReadBuildInfo()
	for _, dep := range info.Deps {
		if dep.Path == "github.com/twmb/franz-go" {
			fmt.Println("version", strings.TrimPrefix(dep.Version, "v"))
		}
	}
	count, _ := strconv.Atoi(given["consumers"])
	running, stop := context.WithCancel(context.Background())
	var consumers sync.WaitGroup
	for number := range count {
		consumers.Go(func() { consume(running, given, number) })
	}
	io.Copy(io.Discard, os.Stdin)
	stop()
	consumers.Wait()
}

func choose(record *kgo.Record) (kgo.AckStatus, string) {
	switch {
	case record.Offset%7 == 3 && record.DeliveryCount() == 1:
		return kgo.AckRelease, "release"
	case record.Offset%11 == 5:
		return kgo.AckReject, "reject"
	}
	return kgo.AckAccept, "accept"
}

func consume(running context.Context, given map[string]string, number int) {
	// The callback names no offsets. A record counts as confirmed if all results of its partition in one flush are good.
	var lock sync.Mutex
	confirmed := map[int32]bool{}
	note := func(_ *kgo.Client, results kgo.ShareAckResults) {
		lock.Lock()
		defer lock.Unlock()
		for _, result := range results {
			earlier, known := confirmed[result.Partition]
			confirmed[result.Partition] = result.Err == nil && (earlier || !known)
		}
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(given["bootstrap"], ",")...), kgo.ShareGroup(given["group"]),
		kgo.ConsumeTopics(given["topic"]), kgo.ShareMaxRecords(20), kgo.ShareAckCallback(note), kgo.FetchMaxWait(500*time.Millisecond))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	flush := func(records []*kgo.Record) {
		client.FlushAcks(context.Background())
		lock.Lock()
		defer lock.Unlock()
		for _, record := range records {
			fmt.Println(map[bool]string{true: "confirmed", false: "failed"}[confirmed[record.Partition]], number, record.Partition, record.Offset)
		}
		clear(confirmed)
	}
	var previous []*kgo.Record
	for running.Err() == nil {
		wait, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
		records := client.PollFetches(wait).Records()
		cancel()
		explicit := number%2 == 0
		for _, record := range records {
			status, name := kgo.AckAccept, "accept"
			if explicit {
				status, name = choose(record)
			}
			fmt.Println("delivered", number, record.Partition, record.Offset, record.DeliveryCount(), name, string(record.Value))
			if explicit {
				record.Ack(status)
			}
		}
		// A poll accepts the unmarked records of the poll before it.
		if explicit {
			flush(records)
		} else {
			flush(previous)
			previous = records
		}
	}
}
