//! The parts of the scenario other than the ledger.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use rdkafka::admin::{AdminOptions, AlterConfig, NewPartitions, ResourceSpecifier};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, Headers, Message, OwnedHeaders, OwnedMessage};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tokio::time::{Instant, sleep};

use crate::book::Book;
use crate::{Outcome, PARTITIONS, PATIENCE, Play, committed, eventually, same};

/// Key, value, headers and timestamp.
type Shape = (Option<Vec<u8>>, Option<Vec<u8>>, Vec<(String, Option<Vec<u8>>)>, Option<i64>);

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("it is later than 1970");
    since.as_millis() as i64
}

impl Play {
    /// Checks every compression type, headers, nulls and timestamps.
    pub async fn shapes(&self) -> Outcome {
        let topic = format!("{}-shapes", self.name);
        self.create_topic(&topic, 1).await?;
        // The timestamps are old, but within the retention time.
        let base_time = now_ms() - 3_600_000;
        let mut sent: Vec<Shape> = Vec::new();
        for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
            let config = self.config(&[("compression.type", codec), ("linger.ms", "100")]);
            let producer: FutureProducer = config.create()?;
            let mut deliveries = Vec::new();
            for i in 0..20 {
                let shape = shape(codec, i, base_time);
                let (key, value, headers, time) = &shape;
                let headers = headers
                    .iter()
                    .fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: value.as_ref() }));
                let mut record = FutureRecord::to(&topic).partition(0).headers(headers);
                (record.key, record.payload, record.timestamp) = (key.as_ref(), value.as_ref(), *time);
                deliveries.push(producer.send_result(record).map_err(|(why, _)| why)?);
                sent.push(shape);
            }
            for delivery in deliveries {
                delivery.await?.map_err(|(why, _)| why)?;
            }
        }
        let read = self.read_all(&topic, 1, sent.len(), "read_uncommitted")?;
        same("records", &sent, &read.iter().map(shape_of).collect())
    }

    /// Reads at most `most` records, from the beginning to the end that this isolation level shows.
    fn read_all(&self, topic: &str, partitions: i32, most: usize, isolation: &str) -> Outcome<Vec<OwnedMessage>> {
        let reader: BaseConsumer = self
            .config(&[("group.id", "none"), ("isolation.level", isolation), ("enable.partition.eof", "true")])
            .set("enable.auto.commit", "false")
            .create()?;
        let mut all = TopicPartitionList::new();
        for partition in 0..partitions {
            all.add_partition_offset(topic, partition, Offset::Beginning)?;
        }
        reader.assign(&all)?;
        let (mut read, mut ends) = (Vec::new(), 0);
        while ends < partitions && read.len() <= most {
            match reader.poll(PATIENCE).ok_or("no end of a partition in time")? {
                Ok(message) => read.push(message.detach()),
                Err(KafkaError::PartitionEOF(_)) => ends += 1,
                Err(why) => return Err(why.into()),
            }
        }
        Ok(read)
    }

    /// Checks the admin client's calls.
    pub async fn admin_calls(&self) -> Outcome {
        let (topic, options) = (format!("{}-admin", self.name), AdminOptions::new());
        self.create_topic(&topic, PARTITIONS).await?;
        self.admin_topic(&topic).await?;
        self.admin_offsets(&topic).await?;
        self.admin_group(&topic, &format!("{}-admin-group", self.name)).await?;
        let deleted = self.admin.delete_topics(&[&topic], &options).await?;
        deleted.into_iter().try_for_each(|answer| answer.map(drop).map_err(|(_, code)| code))?;
        eventually("the topic is gone", || {
            let seen = self.admin.inner().fetch_metadata(None, PATIENCE);
            seen.is_ok_and(|seen| seen.topics().iter().all(|seen| seen.name() != topic))
        })
        .await
    }

    async fn admin_topic(&self, topic: &str) -> Outcome {
        let options = AdminOptions::new();
        let seen = self.admin.inner().fetch_metadata(Some(topic), PATIENCE)?;
        same("nodes", &3, &seen.brokers().len())?;
        let replicas = seen.topics()[0].partitions().iter().map(|p| (p.replicas().len(), p.isr().len())).collect();
        same("replicas and ISR", &vec![(3, 3); PARTITIONS as usize], &replicas)?;
        self.await_config(topic, "min.insync.replicas", "2").await?;
        // The call replaces the topic's whole configuration.
        let altered = AlterConfig::new(ResourceSpecifier::Topic(topic)).set("retention.ms", "3600000");
        let altered = self.admin.alter_configs(&[altered.set("min.insync.replicas", "2")], &options).await?;
        altered.into_iter().try_for_each(|answer| answer.map(drop).map_err(|(_, code)| code))?;
        self.await_config(topic, "retention.ms", "3600000").await?;
        let more =
            self.admin.create_partitions(&[NewPartitions::new(topic, PARTITIONS as usize + 1)], &options).await?;
        more.into_iter().try_for_each(|answer| answer.map(drop).map_err(|(_, code)| code))?;
        eventually("there is one partition more", || {
            let seen = self.admin.inner().fetch_metadata(Some(topic), PATIENCE);
            seen.is_ok_and(|seen| seen.topics()[0].partitions().len() == PARTITIONS as usize + 1)
        })
        .await?;
        let refused = self.create_topic(topic, 1).await.expect_err("a topic that exists is refused");
        same("a topic that exists", &Some(&RDKafkaErrorCode::TopicAlreadyExists), &refused.downcast_ref())
    }

    /// Waits for a configuration value, because the queried broker may learn of it later than another.
    async fn await_config(&self, topic: &str, key: &str, value: &str) -> Outcome {
        let until = Instant::now() + PATIENCE;
        loop {
            let seen = self.admin.describe_configs(&[ResourceSpecifier::Topic(topic)], &AdminOptions::new()).await?;
            let seen = seen.into_iter().next().ok_or("no answer for a topic")?;
            let seen = seen.ok().and_then(|all| all.get(key).and_then(|entry| entry.value.clone()));
            if seen.as_deref() == Some(value) {
                return Ok(());
            }
            if Instant::now() > until {
                return Err(format!("{key} is {seen:?} instead of {value}").into());
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn admin_offsets(&self, topic: &str) -> Outcome {
        let (producer, start): (FutureProducer, _) = (self.config(&[]).create()?, now_ms());
        for i in 0..10 {
            let value = format!("v{i}");
            let record = FutureRecord::to(topic).partition(0).key("k").payload(&value).timestamp(start + i * 10);
            producer.send(record, PATIENCE).await.map_err(|(why, _)| why)?;
        }
        let client = self.admin.inner();
        same("earliest and latest", &(0, 10), &client.fetch_watermarks(topic, 0, PATIENCE)?)?;
        let reader: StreamConsumer = self.config(&[("group.id", "none")]).create()?;
        let mut wanted = TopicPartitionList::new();
        wanted.add_partition_offset(topic, 0, Offset::Offset(start + 35))?;
        let of_time = reader.offsets_for_times(wanted, PATIENCE)?;
        same("of a time", &Some(Offset::Offset(4)), &of_time.find_partition(topic, 0).map(|seen| seen.offset()))?;
        let mut before = TopicPartitionList::new();
        before.add_partition_offset(topic, 0, Offset::Offset(5))?;
        let deleted = self.admin.delete_records(&before, &AdminOptions::new()).await?;
        same("low watermark", &Some(Offset::Offset(5)), &deleted.find_partition(topic, 0).map(|seen| seen.offset()))?;
        same("after deletion", &(5, 10), &client.fetch_watermarks(topic, 0, PATIENCE)?)
    }

    async fn admin_group(&self, topic: &str, group: &str) -> Outcome {
        let outsider: StreamConsumer = self.config(&[("group.id", group)]).create()?;
        let mut wanted = TopicPartitionList::new();
        wanted.add_partition_offset(topic, 0, Offset::Offset(7))?;
        wanted.find_partition(topic, 0).ok_or("a partition just added")?.set_metadata("seven");
        outsider.commit(&wanted, CommitMode::Sync)?;
        same("offset and metadata", &(Offset::Offset(7), "seven".to_owned()), &committed(&outsider, topic, 0)?)?;
        same("the group", &Some(("Empty".to_owned(), 0)), &self.group(group))?;
        let deleted = self.admin.delete_groups(&[group], &AdminOptions::new()).await?;
        deleted.into_iter().try_for_each(|answer| answer.map(drop).map_err(|(_, code)| code))?;
        let list = self.admin.inner().fetch_group_list(None, PATIENCE)?;
        same("the group is still listed", &false, &list.groups().iter().any(|seen| seen.name() == group))
    }

    /// Consume, transform and produce; every third transaction is aborted.
    pub async fn transactions(&mut self) -> Outcome {
        let (from, to, id) =
            (format!("{0}-tx-in", self.name), format!("{0}-tx-out", self.name), format!("{0}-tx", self.name));
        let count = self.records / 3;
        self.create_topic(&from, PARTITIONS).await?;
        self.create_topic(&to, PARTITIONS).await?;
        self.numbered_records(&from, count, None).await?;
        let consumer: BaseConsumer = self
            .config(&[("group.id", &id), ("isolation.level", "read_committed"), ("auto.offset.reset", "earliest")])
            .set("enable.auto.commit", "false")
            .create()?;
        consumer.subscribe(&[&from])?;
        let producer: FutureProducer = self.config(&[("transactional.id", &id)]).create()?;
        producer.init_transactions(PATIENCE)?;
        let (mut done, mut rounds) = (0, 0);
        while done < count {
            let batch = next_batch(&consumer, 10)?;
            if batch.is_empty() {
                continue;
            }
            rounds += 1;
            if rounds == 4 {
                println!("strike transaction {id}");
            }
            let is_aborted = rounds % 3 == 0;
            transform(&consumer, &producer, &batch, &to, is_aborted).await?;
            done += if is_aborted { 0 } else { batch.len() };
        }
        drop(consumer);
        let mut book = Book::default();
        let read = self.read_all(&to, PARTITIONS, count, "read_committed")?;
        read.iter().try_for_each(|message| book.write(message))?;
        book.check(count)?;
        let everything = self.read_all(&to, PARTITIONS, usize::MAX, "read_uncommitted")?;
        let is_there = everything.iter().any(|message| message.payload() == Some(b"aborted"));
        same("aborted records are there for who wants them", &true, &is_there)
    }
}

fn shape(codec: &str, i: i64, base_time: i64) -> Shape {
    let mut headers =
        vec![("number".to_owned(), Some(format!("h{i}").into_bytes())), ("empty".to_owned(), Some(Vec::new()))];
    if i % 2 == 0 {
        headers.push(("null".to_owned(), None));
    }
    let key = (i % 3 != 0).then(|| b"key".to_vec());
    let value = (i % 5 != 1).then(|| format!("{codec} {i} ").repeat(40).into_bytes());
    (key, value, headers, Some(base_time + i))
}

fn shape_of(message: &OwnedMessage) -> Shape {
    let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
    let headers = headers.map(|header| (header.key.to_owned(), header.value.map(<[u8]>::to_vec))).collect();
    let (key, value) = (message.key().map(<[u8]>::to_vec), message.payload().map(<[u8]>::to_vec));
    (key, value, headers, message.timestamp().to_millis())
}

fn next_batch(consumer: &BaseConsumer, most: usize) -> Outcome<Vec<OwnedMessage>> {
    let mut batch = Vec::new();
    while batch.len() < most {
        match consumer.poll(Duration::from_millis(200)) {
            Some(Ok(message)) => batch.push(message.detach()),
            Some(Err(why @ KafkaError::MessageConsumptionFatal(_))) => return Err(why.into()),
            // The client recovers by itself and only reports the error.
            Some(Err(why)) => eprintln!("while reading: {why}"),
            None => break,
        }
    }
    Ok(batch)
}

/// Runs one transaction. After an abort, the consumer is back at its previous position.
async fn transform(
    consumer: &BaseConsumer,
    producer: &FutureProducer,
    batch: &[OwnedMessage],
    to: &str,
    is_aborted: bool,
) -> Outcome {
    producer.begin_transaction()?;
    let mut range: BTreeMap<i32, (i64, i64)> = BTreeMap::new();
    for message in batch {
        let mut record = FutureRecord::to(to);
        record.key = message.key();
        record.payload = if is_aborted { Some(b"aborted".as_slice()) } else { message.payload() };
        producer.send_result(record).map_err(|(why, _)| why)?;
        range.entry(message.partition()).or_insert((message.offset(), 0)).1 = message.offset() + 1;
    }
    let from = batch[0].topic();
    let mut after = TopicPartitionList::new();
    for (partition, (_, next)) in &range {
        after.add_partition_offset(from, *partition, Offset::Offset(*next))?;
    }
    let group = consumer.group_metadata().ok_or("the consumer is in no group")?;
    producer.send_offsets_to_transaction(&after, &group, PATIENCE)?;
    sleep(Duration::from_millis(50)).await;
    if !is_aborted {
        return Ok(producer.commit_transaction(PATIENCE)?);
    }
    producer.abort_transaction(PATIENCE)?;
    for (partition, (first, _)) in range {
        consumer.seek(from, partition, Offset::Offset(first), PATIENCE)?;
    }
    Ok(())
}
