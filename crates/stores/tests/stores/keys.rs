//! Encryption. The keys in `tests/keys` protect nothing.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use remote::{ErrorKind, KeyRing};
use stores::KeyPairs;

use crate::{assert_error, settings};

fn load(public: &str, private: &str) -> Result<KeyPairs, String> {
    let (dir, pair) = (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/keys"), "encryption.key.pairs.one");
    let mut settings = settings(
        "file:/unused",
        &format!(
            "encryption.enabled=true encryption.key.pair.id=one encryption.key.pairs=one \
             {pair}.public.key.file={public} {pair}.private.key.file={private}"
        ),
    );
    let files = &mut settings.key_pairs[0];
    (files.public, files.private) = (format!("{dir}/{public}").into(), format!("{dir}/{private}").into());
    KeyPairs::load(&settings)
}

/// OpenSSL wrapped the key with `pkeyutl -pkeyopt rsa_oaep_md:sha3-512 -pkeyopt rsa_mgf1_md:sha3-512`, and encrypted the chunk.
#[test]
fn a_chunk_of_another_implementation_is_decrypted_only_if_it_is_intact() {
    let keys = load("public.pem", "private.pem").unwrap();
    let wrapped = include_str!("../keys/data-key.txt");
    let chunk = STANDARD.decode("hq/KdthcJ/6z9f31/XEjlIe2XXHOQBa8Iz+QLDoqQlxLoik=").unwrap();
    let cipher = keys.open(&format!("one:{wrapped}"), b"aad").unwrap();
    assert_eq!(cipher.decrypt(chunk.clone()).unwrap(), b"a chunk");
    for at in 0..chunk.len() {
        let mut flipped = chunk.clone();
        flipped[at] ^= 1;
        for damaged in [flipped, chunk[..at].to_vec()] {
            assert_eq!(cipher.decrypt(damaged).unwrap_err().kind, ErrorKind::Damaged);
        }
    }
    assert!(keys.open(&format!("one:{wrapped}"), b"other").unwrap().decrypt(chunk).is_err());
    for (data_key, kind, text) in [
        (format!("old:{wrapped}"), ErrorKind::Unsupported, "add it to rsm.config.encryption.key.pairs"),
        (format!("one:{}", STANDARD.encode([255; 256])), ErrorKind::Unsupported, "cannot decrypt"),
        (format!("one:{}", STANDARD.encode([1; 999])), ErrorKind::Unsupported, "cannot decrypt"),
        ("one:".to_owned(), ErrorKind::Unsupported, "cannot decrypt"),
        ("one".to_owned(), ErrorKind::Damaged, "malformed"),
    ] {
        assert_error(&keys.open(&data_key, b"aad").err().unwrap(), kind, text);
    }
}

#[test]
fn each_segment_has_its_own_key_and_each_chunk_its_own_iv() {
    let keys = load("public.pem", "private.pem").unwrap();
    let ((cipher, data_key, aad), (_, other_key, _)) = (keys.generate().unwrap(), keys.generate().unwrap());
    let chunk = cipher.encrypt(b"abc").unwrap();
    assert_eq!((chunk.len(), aad.len()), (3 + 28, 32));
    assert_ne!(chunk, cipher.encrypt(b"abc").unwrap());
    assert!(keys.open(&other_key, &aad).unwrap().decrypt(chunk.clone()).is_err());
    assert_eq!(keys.open(&data_key, &aad).unwrap().decrypt(chunk).unwrap(), b"abc");
}

#[test]
fn a_pair_that_could_not_read_its_own_segments_is_refused() {
    for (public, private, expected) in [
        ("other-public.pem", "private.pem", "is not the public key of"),
        ("private.pem", "public.pem", "is no RSA public key"),
        ("public.pem", "public.pem", "is no unencrypted RSA private key"),
        ("public.pem", "missing.pem", "missing.pem cannot be read"),
    ] {
        let error = load(public, private).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}
