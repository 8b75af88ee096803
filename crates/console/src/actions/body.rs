//! The JSON object of a change. Unknown fields and values of the wrong type are errors, and `null` counts as absent.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::Result;

#[derive(Clone, Copy)]
pub struct Body<'a>(&'a Map<String, Value>);

impl<'a> Body<'a> {
    pub fn of(value: &'a Value, accepted: &[&str]) -> Result<Body<'a>> {
        let names = || if accepted.is_empty() { "none".to_owned() } else { accepted.join(", ") };
        let fields = value.as_object().ok_or_else(|| format!("an object with the fields {} is expected", names()))?;
        match fields.keys().find(|name| !accepted.contains(&name.as_str())) {
            Some(name) => Err(format!("the field {name} is unknown; the accepted fields are: {}", names()).into()),
            None => Ok(Body(fields)),
        }
    }

    /// Whether the field is present, even as `null`.
    pub fn has(self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn get(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// Refuses `null` for a field whose absence selects everything, because a script sends it when its lookup has failed.
    pub fn refuse_null(self, name: &str) -> Result<()> {
        match self.0.get(name) {
            Some(Value::Null) => Err(format!("{name} is null; leave it out to select all partitions").into()),
            _ => Ok(()),
        }
    }

    pub fn at_most_one_of(self, names: &[&str]) -> Result<()> {
        match names.iter().filter(|name| self.get(name).is_some()).collect::<Vec<_>>()[..] {
            [first, second, ..] => Err(format!("{first} and {second} contradict each other; give only one").into()),
            _ => Ok(()),
        }
    }

    pub fn typed<T>(self, name: &str, expected: &str, read: impl Fn(&'a Value) -> Option<T>) -> Result<Option<T>> {
        let read = |value| read(value).ok_or_else(|| format!("{name} must be {expected}").into());
        self.get(name).map(read).transpose()
    }

    pub fn text(self, name: &str) -> Result<Option<&'a str>> {
        self.typed(name, "a string", Value::as_str)
    }

    pub fn integer<T: TryFrom<i64>>(self, name: &str) -> Result<Option<T>> {
        self.typed(name, "an integer in the allowed range", |value| T::try_from(value.as_i64()?).ok())
    }

    /// An offset, a time or a partition. Kafka's negative codes, such as −1 for the end, are not accepted.
    pub fn natural<T: TryFrom<i64>>(self, name: &str) -> Result<Option<T>> {
        self.typed(name, "an integer of at least 0", natural)
    }

    pub fn ids(self, name: &str) -> Result<Option<Vec<i32>>> {
        self.typed(name, "a list of one or more different numbers", ids)
    }

    /// Reads an object whose keys are partition numbers.
    pub fn by_partition<T>(
        self,
        name: &str,
        values: &str,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Option<BTreeMap<i32, T>>> {
        let entry = |(key, value): (&String, &Value)| {
            // "1" and "01" would name one partition twice.
            Some((key.parse::<i32>().ok().filter(|number| number.to_string() == *key)?, read(value)?))
        };
        let expected = format!("an object that maps one or more partition numbers to {values}");
        self.typed(name, &expected, |value| {
            value.as_object().filter(|all| !all.is_empty())?.iter().map(entry).collect()
        })
    }
}

pub fn natural<T: TryFrom<i64>>(value: &Value) -> Option<T> {
    T::try_from(value.as_i64().filter(|number| *number >= 0)?).ok()
}

pub fn ids(value: &Value) -> Option<Vec<i32>> {
    let ids: Vec<i32> = value.as_array()?.iter().map(natural).collect::<Option<_>>()?;
    (!ids.is_empty() && BTreeSet::from_iter(&ids).len() == ids.len()).then_some(ids)
}
