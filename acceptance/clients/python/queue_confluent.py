"""Runs librdkafka's share consumers and prints what happens to them: see ../README.md."""

import os
import sys
import threading
import traceback

from confluent_kafka import (
    AcknowledgeType,
    KafkaException,
    ShareConsumer,
    TopicPartition,
    libversion,
)

GIVEN = dict(arg.split("=", 1) for arg in sys.argv[1:])
OUTPUT = threading.Lock()
STOPPING = threading.Event()


def say(*words: object) -> None:
    with OUTPUT:
        print(*words, flush=True)


def choose(offset: int, count: int) -> AcknowledgeType:
    if offset % 7 == 3 and count == 1:
        return AcknowledgeType.RELEASE
    return AcknowledgeType.REJECT if offset % 11 == 5 else AcknowledgeType.ACCEPT


def consume(number: int) -> None:
    def report(offsets: dict[TopicPartition, set[int]], error: KafkaException | None) -> None:
        for partition, acknowledged in offsets.items():
            for offset in acknowledged:
                say("failed" if error else "confirmed", number, partition.partition, offset)

    is_explicit = number % 2 == 0
    config = {
        "bootstrap.servers": GIVEN["bootstrap"],
        "group.id": GIVEN["group"],
        "share.acknowledgement.mode": "explicit" if is_explicit else "implicit",
        "max.poll.records": 20,
    }
    with ShareConsumer(config) as consumer:
        consumer.set_acknowledgement_commit_callback(report)
        consumer.subscribe([GIVEN["topic"]])
        while not STOPPING.is_set():
            messages = consumer.poll(0.2)
            for message in messages:
                if message.error():
                    raise KafkaException(message.error())
                offset, count = message.offset(), message.delivery_count()
                kind = choose(offset, count) if is_explicit else AcknowledgeType.ACCEPT
                say("delivered", number, message.partition(), offset, count, kind.name.lower(), message.value().decode())
                if is_explicit:
                    consumer.acknowledge(message, kind)
            if is_explicit and len(messages) > 0:
                consumer.commit_sync()


def fail(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main() -> None:
    threading.excepthook = fail
    say("version", libversion()[0])
    threads = [threading.Thread(target=consume, args=(number,)) for number in range(int(GIVEN["consumers"]))]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    STOPPING.set()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
