"""Repeats a small operation with confluent-kafka, and reports the start and the end of each."""

import time
from functools import partial

import confluent_kafka as ck
from plot import ARGS, Beats

BOOTSTRAP = {"bootstrap.servers": ARGS["bootstrap"]}
SETTINGS = dict(setting.split("=") for setting in ARGS.get("settings", "").split(",") if setting)


def is_reported(message):
    return "reported" not in ARGS or message.partition() == int(ARGS["reported"])


def produce(beats):
    def report(started, error, message):
        if is_reported(message):
            beats.say(started, error)

    producer = ck.Producer(BOOTSTRAP | SETTINGS)
    for i in beats.paced(producer.poll):
        producer.produce(ARGS["topic"], value=b"beat", partition=i % beats.partitions,
                         on_delivery=partial(report, beats.now()))


def consume(beats):
    """An operation lasts from a record's timestamp until its arrival."""
    consumer = ck.Consumer(BOOTSTRAP | SETTINGS | {"group.id": ARGS["name"], "enable.auto.commit": False})
    consumer.assign([ck.TopicPartition(ARGS["topic"], index, ck.OFFSET_END) for index in range(beats.partitions)])
    while True:
        message = consumer.poll(0.1)
        if message is not None and not message.error() and is_reported(message):
            beats.say(message.timestamp()[1])


def commit(beats):
    consumer = ck.Consumer(BOOTSTRAP | {"group.id": ARGS["name"], "enable.auto.commit": False})
    consumer.subscribe([ARGS["topic"]])
    while not consumer.assignment():
        consumer.poll(0.1)
    for i in beats.paced(consumer.poll):
        offsets = [ck.TopicPartition(ARGS["topic"], 0, i)]
        beats.until_done(lambda: consumer.commit(offsets=offsets, asynchronous=False), ck.KafkaException)


def transact(beats):
    def begun():
        producer = ck.Producer(BOOTSTRAP | {"transactional.id": ARGS["name"]})
        beats.repeat(producer.init_transactions, ck.KafkaException)
        return producer

    producer = begun()
    for i in beats.paced(time.sleep):
        started = beats.now()
        while True:
            try:
                producer.begin_transaction()
                producer.produce(ARGS["topic"], value=b"beat", partition=i % beats.partitions)
                producer.commit_transaction()
                break
            except ck.KafkaException as e:
                if e.args[0].txn_requires_abort():
                    beats.repeat(producer.abort_transaction, ck.KafkaException)
                elif e.args[0].retriable():
                    beats.repeat(producer.commit_transaction, ck.KafkaException)
                    break
                else:
                    producer = begun()
        beats.say(started)


def play():
    {"produce": produce, "consume": consume, "commit": commit, "transact": transact}[ARGS["deed"]](Beats())
