//! The records that have been read, by their position.

use std::collections::{BTreeMap, HashMap};

use rdkafka::message::Message;

use crate::{Outcome, same};

#[derive(Default)]
pub struct Book {
    read: BTreeMap<(i32, i64), String>,
    again: usize,
}

impl Book {
    pub fn len(&self) -> usize {
        self.read.len()
    }

    pub fn write(&mut self, message: &impl Message) -> Outcome {
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
        let (key, value) = (text(message.key()), text(message.payload()));
        if !value.starts_with(&format!("{key}:")) {
            return Err(format!("mixed up: {key} {value}").into());
        }
        let place = (message.partition(), message.offset());
        self.again += usize::from(self.read.insert(place, value).is_some());
        Ok(())
    }

    /// Checks that every key counts up from 0 in offset order, so no record is lost, duplicated or reordered. Returns
    /// how many records came more than once.
    pub fn check(&self, expected: usize) -> Outcome<usize> {
        let mut due: HashMap<&str, usize> = HashMap::new();
        for (place, value) in &self.read {
            let (key, number) = value.split_once(':').ok_or("a value without its number")?;
            let due = due.entry(key).or_default();
            if number.parse() != Ok(*due) {
                return Err(format!("lost, doubled or out of order: {value} at {place:?} where {due} is due").into());
            }
            *due += 1;
        }
        same("records read", &expected, &self.read.len())?;
        Ok(self.again)
    }
}
