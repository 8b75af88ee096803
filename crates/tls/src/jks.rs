//! Reads Java's JKS format: a list of entries, keys encrypted with a SHA-1 key stream, and a digest of the password and
//! the whole file.

use pkcs8::der::asn1::{AnyRef, OctetStringRef};
use pkcs8::der::{self, Reader, SliceReader};
use sha1::{Digest, Sha1};

use crate::store::{Store, WRONG_PASSWORD};

pub const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const DIGEST_BYTES: usize = 20;
const KEY_TAG: u32 = 1;
const CERTIFICATE_TAG: u32 = 2;
/// Java mixes this constant into the digest.
const SALT: &[u8] = b"Mighty Aphrodite";

/// `password` verifies the file's digest if it is given. `key_password` decrypts the keys.
pub fn read(bytes: &[u8], password: Option<&str>, key_password: &str) -> Result<Store, String> {
    let Some((body, digest)) = bytes.split_last_chunk::<DIGEST_BYTES>() else { return Err(cut_off()) };
    if let Some(password) = password {
        let of_all = Sha1::new().chain_update(utf16(password)).chain_update(SALT).chain_update(body).finalize();
        if of_all[..] != digest[..] {
            return Err(WRONG_PASSWORD.to_owned());
        }
    }
    let mut rest = body;
    take(&mut rest, MAGIC.len())?;
    let version = number(&mut rest)?;
    if version != 1 && version != 2 {
        return Err(format!("is a JKS file of the unknown version {version}"));
    }
    let mut store = Store::default();
    for _ in 0..number(&mut rest)? {
        let tag = number(&mut rest)?;
        let _alias = text(&mut rest)?;
        let _created = take(&mut rest, 8)?;
        match tag {
            KEY_TAG => {
                let hidden = bytes_of(&mut rest)?;
                let mut chain = Vec::new();
                for _ in 0..number(&mut rest)? {
                    chain.push(certificate(&mut rest, version)?);
                }
                store.add_key(decrypt(hidden, key_password)?, chain)?;
            }
            CERTIFICATE_TAG => store.trusted.push(certificate(&mut rest, version)?.into()),
            _ => return Err(format!("has an entry of the unknown kind {tag}")),
        }
    }
    Ok(store)
}

fn cut_off() -> String {
    "ends too early".to_owned()
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], String> {
    let (taken, after) = rest.split_at_checked(len).ok_or_else(cut_off)?;
    *rest = after;
    Ok(taken)
}

fn number(rest: &mut &[u8]) -> Result<u32, String> {
    take(rest, 4).map(|bytes| u32::from_be_bytes(bytes.try_into().expect("four bytes")))
}

fn text<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], String> {
    let len = take(rest, 2)?;
    take(rest, usize::from(u16::from_be_bytes([len[0], len[1]])))
}

fn bytes_of<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], String> {
    let len = number(rest)?;
    take(rest, len as usize)
}

fn certificate(rest: &mut &[u8], version: u32) -> Result<Vec<u8>, String> {
    if version == 2 {
        text(rest)?;
    }
    bytes_of(rest).map(<[u8]>::to_vec)
}

fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

/// Decrypts a private key, which lies between a salt and a digest. Each block of the key stream is the digest of the
/// password and the previous block.
fn decrypt(hidden: &[u8], password: &str) -> Result<Vec<u8>, String> {
    let octets = |bytes| -> der::Result<&[u8]> {
        SliceReader::new(bytes)?.sequence(|reader| {
            reader.decode::<AnyRef<'_>>()?;
            Ok::<_, der::Error>(reader.decode::<&OctetStringRef>()?.as_bytes())
        })
    };
    let octets = octets(hidden).map_err(|_| "has a private key that cannot be read".to_owned())?;
    let parts = octets.split_first_chunk::<DIGEST_BYTES>().and_then(|(salt, rest)| {
        let (covered, digest) = rest.split_last_chunk::<DIGEST_BYTES>()?;
        Some((salt, covered, digest))
    });
    let (salt, covered, digest) = parts.ok_or_else(cut_off)?;
    let password = utf16(password);
    let mut block = salt.to_vec();
    let mut key = Vec::with_capacity(covered.len());
    for piece in covered.chunks(DIGEST_BYTES) {
        block = Sha1::new().chain_update(&password).chain_update(&block).finalize().to_vec();
        key.extend(piece.iter().zip(&block).map(|(covered, stream)| covered ^ stream));
    }
    let of_key = Sha1::new().chain_update(&password).chain_update(&key).finalize();
    if of_key[..] != digest[..] {
        return Err("has a private key that the password does not open; set ssl.key.password".to_owned());
    }
    Ok(key)
}
