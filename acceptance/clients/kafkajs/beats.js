// Steady small deeds with KafkaJS at its defaults, each reported with its beginning and its end.
"use strict";

const { Kafka, logLevel } = require("kafkajs");

const PAUSE_MS = 10;
// KafkaJS makes a request of every send, so its queue would grow without bound while a broker needs longer than the pause.
const SENDS_MAX = 10;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const say = (started, error) => console.log(error ? "lost" : "beat", started, Date.now(), error ? String(error) : "");

async function untilDone(deed) {
  const started = Date.now();
  for (;;) {
    try {
      await deed();
      return say(started);
    } catch (error) {
      console.error("again:", error);
      await sleep(PAUSE_MS);
    }
  }
}

/** Until the process is killed. */
module.exports = async ({ bootstrap, name, topic, partitions, deed }) => {
  const kafka = new Kafka({ clientId: name, brokers: bootstrap.split(","), logLevel: logLevel.WARN,
    logCreator: () => ({ label, log }) => console.error(label, log.message, log.error ?? "") });
  const messages = (i) => [{ value: "beat", partition: i % Number(partitions) }];
  if (deed === "produce") {
    const producer = kafka.producer();
    await producer.connect();
    let sends = 0;
    for (let i = 0; ; i++, await sleep(PAUSE_MS)) {
      if (sends === SENDS_MAX) continue;
      const started = Date.now();
      const end = (error) => { sends--; say(started, error); };
      sends++;
      producer.send({ topic, messages: messages(i) }).then(() => end(), end);
    }
  } else if (deed === "commit") {
    const consumer = kafka.consumer({ groupId: name });
    await consumer.connect();
    const joined = new Promise((resolve) => { consumer.on(consumer.events.GROUP_JOIN, resolve); });
    await consumer.subscribe({ topics: [topic] });
    await consumer.run({ autoCommit: false, eachMessage: async () => {} });
    await joined;
    for (let i = 0; ; i++, await sleep(PAUSE_MS)) {
      await untilDone(() => consumer.commitOffsets([{ topic, partition: 0, offset: String(i) }]));
    }
  } else {
    const connect = async () => {
      const producer = kafka.producer({ transactionalId: name, idempotent: true, maxInFlightRequests: 1 });
      await producer.connect();
      return producer;
    };
    let producer = null;
    for (let i = 0; ; i++, await sleep(PAUSE_MS)) {
      await untilDone(async () => {
        producer ??= await connect();
        let transaction = null;
        try {
          transaction = await producer.transaction();
          await transaction.send({ topic, messages: messages(i) });
          await transaction.commit();
        } catch (error) {
          // A producer whose commit or abort has failed refuses every later transaction.
          await transaction?.abort().catch(() => {
            producer.disconnect().catch(console.error);
            producer = null;
          });
          throw error;
        }
      });
    }
  }
};
