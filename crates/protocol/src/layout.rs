//! Describes requests and stored messages as tables. Tools use the tables to print any stored message, and the node to
//! measure any request.

use crate::api::ApiKey;
use crate::messages::layouts::{LAYOUTS, REQUESTS};

/// The first and last version, inclusive.
type Versions = (i16, i16);

#[derive(Debug)]
pub struct Layout {
    pub name: &'static str,
    /// The schema file that defines the message. Each coordinator numbers its record types separately.
    pub table: &'static str,
    /// The kind in the schema: request, data, metadata, coordinator-key or coordinator-value.
    pub kind: &'static str,
    /// The API key, the type number that precedes a stored record, or −1 if there is none.
    pub key: i16,
    pub versions: Versions,
    pub flexible_from: i16,
    pub fields: &'static [Field],
}

#[derive(Debug)]
pub struct Field {
    /// The name in Kafka's JSON output.
    pub name: &'static str,
    pub kind: Kind,
    pub is_array: bool,
    versions: Versions,
    nullable: Versions,
    /// The tag of a tagged field. Such a field appears only in the tag section.
    pub tag: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Bool,
    Int8,
    Int16,
    UInt16,
    Int32,
    UInt32,
    Int64,
    Float64,
    Uuid,
    String,
    Bytes,
    Records,
    Struct(&'static [Field]),
}

pub(crate) const fn field(name: &'static str, versions: Versions, kind: Kind) -> Field {
    Field { name, kind, is_array: false, versions, nullable: (0, -1), tag: None }
}

impl Field {
    pub(crate) const fn array(mut self) -> Field {
        self.is_array = true;
        self
    }

    pub(crate) const fn nullable(mut self, first: i16, last: i16) -> Field {
        self.nullable = (first, last);
        self
    }

    pub(crate) const fn tag(mut self, tag: u32) -> Field {
        self.tag = Some(tag);
        self
    }

    pub fn is_in(&self, version: i16) -> bool {
        contains(self.versions, version)
    }

    pub fn is_nullable(&self, version: i16) -> bool {
        contains(self.nullable, version)
    }
}

fn contains((first, last): Versions, version: i16) -> bool {
    (first..=last).contains(&version)
}

impl Layout {
    pub fn has_version(&self, version: i16) -> bool {
        contains(self.versions, version)
    }
}

pub fn of_request(key: ApiKey) -> &'static Layout {
    &REQUESTS[REQUESTS.binary_search_by_key(&(key as i16), |layout| layout.key).expect("every API has a request")]
}

/// Finds the layout of a stored record by its type number.
pub fn of_record(table: &str, kind: &str, key: i16) -> Option<&'static Layout> {
    LAYOUTS.iter().find(|layout| layout.key == key && layout.kind == kind && layout.table == table)
}

pub fn find(name: &str) -> Option<&'static Layout> {
    LAYOUTS.iter().find(|layout| layout.name == name)
}
