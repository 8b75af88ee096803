package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/IBM/sarama"
)

const pause = 10 * time.Millisecond

// Steady small deeds at the client's defaults, each reported with its beginning and its end, until the process is killed.
func beats() error {
	c := sarama.NewConfig()
	c.Version = sarama.MaxVersion
	c.Producer.RequiredAcks = sarama.WaitForAll
	c.Producer.Return.Successes = true
	c.Producer.Partitioner = sarama.NewManualPartitioner
	switch args["deed"] {
	case "produce":
		return beatRecords(c)
	case "commit":
		c.Consumer.Offsets.AutoCommit.Enable = false
		group, err := sarama.NewConsumerGroup(servers(), name, c)
		if err != nil {
			return err
		}
		for ; ; time.Sleep(pause) {
			if err := group.Consume(context.Background(), []string{args["topic"]}, committer{}); err != nil {
				fmt.Fprintln(os.Stderr, "again:", err)
			}
		}
	default:
		c.Producer.Idempotent = true
		c.Net.MaxOpenRequests = 1
		c.Producer.Transaction.ID = name
		return beatTransactions(c)
	}
}

func beat(i int) *sarama.ProducerMessage {
	partitions, _ := strconv.Atoi(args["partitions"])
	return &sarama.ProducerMessage{Topic: args["topic"], Partition: int32(i % partitions),
		Value: sarama.StringEncoder("beat"), Metadata: time.Now()}
}

func beatRecords(c *sarama.Config) error {
	producer, err := sarama.NewAsyncProducer(servers(), c)
	if err != nil {
		return err
	}
	go func() {
		for message := range producer.Successes() {
			say(message.Metadata.(time.Time), nil)
		}
	}()
	go func() {
		for failed := range producer.Errors() {
			say(failed.Msg.Metadata.(time.Time), failed.Err)
		}
	}()
	for i := 0; ; i++ {
		producer.Input() <- beat(i)
		time.Sleep(pause)
	}
}

// A commit of sarama says nothing of its success; what the coordinator has in the end does.
type committer struct{}

func (committer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (committer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (committer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	if claim.Partition() != 0 {
		<-session.Context().Done()
		return nil
	}
	for i := time.Now().UnixMilli(); session.Context().Err() == nil; i++ {
		started := time.Now()
		session.MarkOffset(claim.Topic(), 0, i, "")
		for session.Context().Err() == nil {
			session.Commit()
			seen, err := admin.ListConsumerGroupOffsets(name, map[string][]int32{claim.Topic(): {0}})
			if err == nil && seen.GetBlock(claim.Topic(), 0).Offset == i {
				say(started, nil)
				break
			}
			time.Sleep(pause)
		}
		time.Sleep(pause)
	}
	return nil
}

func beatTransactions(c *sarama.Config) error {
	producer, err := sarama.NewSyncProducer(servers(), c)
	if err != nil {
		return err
	}
	for i := 0; ; i++ {
		started := time.Now()
		for {
			err := producer.BeginTxn()
			if err == nil {
				_, _, err = producer.SendMessage(beat(i))
			}
			if err == nil {
				err = producer.CommitTxn()
			}
			if err == nil {
				break
			}
			fmt.Fprintln(os.Stderr, "again:", err)
			time.Sleep(pause)
			if producer.TxnStatus()&sarama.ProducerTxnFlagInError != 0 {
				_ = producer.AbortTxn()
			}
			// A producer whose commit or abort has failed refuses every later transaction.
			if producer.TxnStatus()&sarama.ProducerTxnFlagReady == 0 {
				if fresh, err := sarama.NewSyncProducer(servers(), c); err == nil {
					go producer.Close()
					producer = fresh
				}
			}
		}
		say(started, nil)
		time.Sleep(pause)
	}
}

func say(started time.Time, err error) {
	if err != nil {
		fmt.Println("lost", started.UnixMilli(), time.Now().UnixMilli(), err)
		return
	}
	fmt.Println("beat", started.UnixMilli(), time.Now().UnixMilli())
}
