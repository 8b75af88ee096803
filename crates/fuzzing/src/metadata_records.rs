//! Replays metadata records in order. The input is `([len u16][record])*`. The resulting image must
//! survive a round trip through a snapshot.

use metadata::{MetadataDelta, MetadataImage};
use protocol::messages::MetadataRecord;

use crate::golden;
use crate::input::{Input, Output};
use crate::memory::Bound;

const BOUND: Bound = Bound { base: 64 << 10, per_byte: 1024 };

pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        let mut input = Input::new(data);
        let mut image = MetadataImage::default();
        let mut delta = MetadataDelta::default();
        while !input.is_empty() {
            if let Ok(record) = MetadataRecord::decode(input.sized()) {
                // A node stops at the first record that it cannot apply.
                if image.apply(&record, &mut delta).is_err() {
                    break;
                }
            }
        }
        if image.in_transaction {
            return;
        }
        let Ok(records) = image.to_records() else { return };
        let mut again = MetadataImage::default();
        for value in &records {
            let record = MetadataRecord::decode(value).expect("our own records decode");
            again.apply(&record, &mut MetadataDelta::default()).expect("our own records apply");
        }
        // An image that is loaded from a snapshot must produce the same snapshot.
        assert_eq!(again.to_records().as_ref(), Ok(&records));
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut all = Output::default();
    let mut out = Vec::new();
    for record in golden::metadata_records() {
        let mut one = Output::default();
        one.sized(&record);
        all.raw(&one.0);
        out.push(one.0);
    }
    out.truncate(60);
    out.push(all.0);
    out
}
