//! The plugin's encryption: AES-256-GCM with one data key for each segment, which RSA-OAEP with SHA3-512 wraps.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use metadata::config::{KeyPairFiles, RemoteStorage};
use remote::{Cipher, ErrorKind, KeyRing, StoreError};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use rsa::pkcs8::{DecodePrivateKey, DecodePublicKey};
use rsa::traits::PublicKeyParts;
use rsa::{PrivateKey, PublicKey};
use sha3::Sha3_512;

use crate::credentials::read_file;

const KEY_BYTES: usize = 32;
const AAD_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// OAEP needs room for the data key, two digests and two more bytes.
const MODULUS_BYTES_MIN: usize = KEY_BYTES + 2 * 64 + 2;

pub struct KeyPairs {
    /// A private key includes its public one.
    pairs: BTreeMap<String, PrivateKey>,
    active: Option<String>,
}

impl KeyPairs {
    /// Fails if a file is unreadable, or if the two files of a pair do not belong together.
    pub fn load(settings: &RemoteStorage) -> Result<KeyPairs, String> {
        let load = |files: &KeyPairFiles| match load_pair(files) {
            Ok(key) => Ok((files.id.clone(), key)),
            Err(why) => Err(format!("the key pair {} is unusable: {why}", files.id)),
        };
        let pairs = settings.key_pairs.iter().map(load).collect::<Result<_, String>>()?;
        Ok(KeyPairs { pairs, active: settings.active_key_pair.clone() })
    }

    /// Like [`KeyRing::generate`], with any of the pairs.
    pub fn generate_with(&self, id: &str) -> Result<(Arc<dyn Cipher>, String, Vec<u8>), StoreError> {
        let (key, aad) = (random::<KEY_BYTES>()?, random::<AAD_BYTES>()?);
        let wrapped = self.pair(id)?.as_public_key().oaep_encrypt::<Sha3_512>(&key).map_err(|error| {
            StoreError::new(ErrorKind::Unsupported, format!("the key pair {id} cannot encrypt a data key: {error}"))
        })?;
        Ok((SegmentCipher::create(&key, &aad)?, format!("{id}:{}", STANDARD.encode(wrapped)), aad.to_vec()))
    }

    fn pair(&self, id: &str) -> Result<&PrivateKey, StoreError> {
        self.pairs.get(id).ok_or_else(|| {
            let id: String = id.chars().take(100).collect();
            let why = format!("the key pair {id:?} is not configured; add it to rsm.config.encryption.key.pairs");
            StoreError::new(ErrorKind::Unsupported, why)
        })
    }
}

fn load_pair(files: &KeyPairFiles) -> Result<PrivateKey, String> {
    let (public_file, private_file) = (files.public.display(), files.private.display());
    let public = pem(&files.public)?.and_then(|der| PublicKey::from_public_key_der(&der).ok());
    let public =
        public.ok_or(format!("{public_file} is no RSA public key in PEM; create it with `openssl rsa -pubout`"))?;
    let private = pem(&files.private)?.and_then(|der| {
        PrivateKey::from_pkcs8_der(&der).ok().or_else(|| rsa::pkcs1::DecodeRsaPrivateKey::from_pkcs1_der(&der).ok())
    });
    let private = private.ok_or(format!(
        "{private_file} is no unencrypted RSA private key in PEM; convert it with `openssl pkcs8 -topk8 -nocrypt`"
    ))?;
    if *private.as_public_key() != public {
        return Err(format!("{public_file} is not the public key of {private_file}, so no segment could be read back"));
    }
    if public.size() < MODULUS_BYTES_MIN {
        return Err(format!("{public_file} is too short for RSA-OAEP with SHA3-512; use a key of 2048 bits or more"));
    }
    Ok(private)
}

/// Decodes the first block of a PEM file. Like the plugin, this accepts lines of any length and text around the block.
fn pem(path: &Path) -> Result<Option<Vec<u8>>, String> {
    let text = read_file(path)?;
    let block = text.lines().map(str::trim).skip_while(|line| !line.starts_with("-----BEGIN")).skip(1);
    Ok(STANDARD.decode(block.take_while(|line| !line.starts_with("-----END")).collect::<String>()).ok())
}

impl KeyRing for KeyPairs {
    fn generate(&self) -> Result<(Arc<dyn Cipher>, String, Vec<u8>), StoreError> {
        let why = "no key pair is selected; set rsm.config.encryption.key.pair.id";
        self.generate_with(self.active.as_deref().ok_or_else(|| StoreError::new(ErrorKind::Unsupported, why))?)
    }

    fn open(&self, data_key: &str, aad: &[u8]) -> Result<Arc<dyn Cipher>, StoreError> {
        let parsed = data_key.split_once(':').and_then(|(id, wrapped)| Some((id, STANDARD.decode(wrapped).ok()?)));
        let (id, wrapped) = parsed.ok_or_else(|| damaged("the manifest's data key is malformed"))?;
        // A wrong pair cannot be told from a damaged key, and only the first has a remedy.
        let key = self.pair(id)?.oaep_decrypt::<Sha3_512>(&wrapped).map_err(|_| {
            let why =
                format!("the key pair {id} cannot decrypt the segment's key. Give all brokers the pair that wrote it. If they have it, the manifest is damaged, and is replaced only once you move it out of the store");
            StoreError::new(ErrorKind::Unsupported, why)
        })?;
        SegmentCipher::create(&key, aad)
    }
}

/// An encrypted chunk consists of a random IV, the ciphertext and the tag.
struct SegmentCipher {
    key: LessSafeKey,
    aad: Vec<u8>,
}

impl SegmentCipher {
    fn create(key: &[u8], aad: &[u8]) -> Result<Arc<dyn Cipher>, StoreError> {
        let key =
            UnboundKey::new(&AES_256_GCM, key).map_err(|_| damaged("the manifest's data key is no AES-256 key"))?;
        Ok(Arc::new(SegmentCipher { key: LessSafeKey::new(key), aad: aad.to_vec() }))
    }
}

impl Cipher for SegmentCipher {
    fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, StoreError> {
        let iv = random::<NONCE_LEN>()?;
        let mut chunk = Vec::with_capacity(NONCE_LEN + plain.len() + TAG_BYTES);
        chunk.extend_from_slice(&iv);
        chunk.extend_from_slice(plain);
        let nonce = Nonce::assume_unique_for_key(iv);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(&self.aad), &mut chunk[NONCE_LEN..]);
        let tag = tag.map_err(|_| StoreError::new(ErrorKind::Unsupported, "the chunk is too large for AES-GCM"))?;
        chunk.extend_from_slice(tag.as_ref());
        Ok(chunk)
    }

    fn decrypt(&self, mut chunk: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        let iv = *chunk.first_chunk().ok_or_else(|| damaged("an encrypted chunk is cut short"))?;
        let plain =
            self.key.open_within(Nonce::assume_unique_for_key(iv), Aad::from(&self.aad), &mut chunk, NONCE_LEN..);
        let len = plain.map_err(|_| damaged("an encrypted chunk fails its authentication"))?.len();
        chunk.truncate(len);
        Ok(chunk)
    }
}

fn damaged(why: &str) -> StoreError {
    StoreError::new(ErrorKind::Damaged, why)
}

pub fn random<const N: usize>() -> Result<[u8; N], StoreError> {
    let mut bytes = [0; N];
    let why = "the system has no random numbers";
    SystemRandom::new().fill(&mut bytes).map_err(|_| StoreError::new(ErrorKind::Unavailable, why))?;
    Ok(bytes)
}
