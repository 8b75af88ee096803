//! Writes valid and invalid record batches without the product's code, so that the product does not check itself.

/// The fields of a record batch. A test makes a batch invalid by changing them before it calls [`Batch::bytes`].
#[derive(Clone)]
pub struct Batch {
    pub base_offset: i64,
    pub magic: u8,
    pub attributes: i16,
    pub last_offset_delta: i32,
    pub base_timestamp: i64,
    pub max_timestamp: i64,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub base_sequence: i32,
    pub count: i32,
    pub records: Vec<u8>,
    /// This is added to the true length.
    pub length_error: i32,
    pub crc_error: u32,
}

const TIMESTAMP: i64 = 1_700_000_000_000;

impl Batch {
    /// Returns a valid batch of one record without a key.
    pub fn good() -> Batch {
        Batch {
            base_offset: 0,
            magic: 2,
            attributes: 0,
            last_offset_delta: 0,
            base_timestamp: TIMESTAMP,
            max_timestamp: TIMESTAMP,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            count: 1,
            records: record(0, 0, None, Some(b"value")),
            length_error: 0,
            crc_error: 0,
        }
    }

    /// Encodes [`Batch::good`] after a change.
    pub fn with(change: impl FnOnce(&mut Batch)) -> Vec<u8> {
        let mut batch = Batch::good();
        change(&mut batch);
        batch.bytes()
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut checked = Vec::new();
        checked.extend(self.attributes.to_be_bytes());
        checked.extend(self.last_offset_delta.to_be_bytes());
        checked.extend(self.base_timestamp.to_be_bytes());
        checked.extend(self.max_timestamp.to_be_bytes());
        checked.extend(self.producer_id.to_be_bytes());
        checked.extend(self.producer_epoch.to_be_bytes());
        checked.extend(self.base_sequence.to_be_bytes());
        checked.extend(self.count.to_be_bytes());
        checked.extend(&self.records);
        let length = 4 + 1 + 4 + checked.len() as i32 + self.length_error;
        let mut out = self.base_offset.to_be_bytes().to_vec();
        out.extend(length.to_be_bytes());
        out.extend((-1i32).to_be_bytes());
        out.push(self.magic);
        out.extend((crc32c(&checked) ^ self.crc_error).to_be_bytes());
        out.extend(checked);
        out
    }
}

/// Encodes a record without headers.
pub fn record(offset_delta: i32, timestamp_delta: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> Vec<u8> {
    let mut body = vec![0];
    varlong(&mut body, timestamp_delta);
    varlong(&mut body, i64::from(offset_delta));
    for part in [key, value] {
        varlong(&mut body, part.map_or(-1, |p| p.len() as i64));
        body.extend(part.unwrap_or_default());
    }
    varlong(&mut body, 0);
    let mut out = Vec::new();
    varlong(&mut out, body.len() as i64);
    out.extend(body);
    out
}

fn varlong(out: &mut Vec<u8>, value: i64) {
    let mut bits = ((value << 1) ^ (value >> 63)) as u64;
    while bits >= 0x80 {
        out.push(bits as u8 | 0x80);
        bits >>= 7;
    }
    out.push(bits as u8);
}

pub fn crc32c(bytes: &[u8]) -> u32 {
    crc(bytes, 0x82f6_3b78)
}

pub fn crc(bytes: &[u8], polynomial: u32) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ polynomial } else { crc >> 1 };
        }
    }
    !crc
}
