//! `storage format --add-scram`: SCRAM credentials in the bootstrap metadata.

use std::collections::BTreeMap;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use protocol::messages::UserScramCredentialRecord;
use security::scram::{ITERATIONS_MAX, ITERATIONS_MIN, Mechanism};

use crate::java;
use crate::random::random_bytes;

/// `SCRAM-SHA-256=[name=alice,password=secret]`, or with `salt` and `saltedpassword` in base64, and `iterations`.
pub fn parse(text: &str) -> Result<UserScramCredentialRecord<'static>, String> {
    let text = text.trim();
    let (name, config) =
        text.split_once('=').ok_or_else(|| format!("Failed to find equals sign in SCRAM argument '{text}'"))?;
    let config = config.strip_prefix('[').ok_or("Expected configuration string to start with [")?;
    let config = config.strip_suffix(']').ok_or("Expected configuration string to end with ]")?;
    let mut parts = BTreeMap::new();
    for part in java::split(config, ',') {
        let (key, value) =
            part.split_once('=').ok_or_else(|| format!("No equals sign found in SCRAM component: {part}"))?;
        let bare = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
        parts.insert(key, bare.unwrap_or(value));
    }
    record(name, parts)
}

/// Name and password may have any characters.
pub fn user(mechanism: &str, name: &str, password: &str) -> Result<UserScramCredentialRecord<'static>, String> {
    record(mechanism, BTreeMap::from([("name", name), ("password", password)]))
}

fn record(mechanism: &str, mut parts: BTreeMap<&str, &str>) -> Result<UserScramCredentialRecord<'static>, String> {
    let mechanism = Mechanism::of_name(mechanism)
        .ok_or_else(|| format!("The add-scram mechanism {mechanism} is not supported."))?;
    let name = parts.remove("name").ok_or("You must supply 'name' to add-scram")?;
    let salt = match parts.remove("salt") {
        Some(text) => Some(base64(text).ok_or_else(|| format!("Failed to decode given salt: {text}"))?),
        None => None,
    };
    let iterations = match parts.remove("iterations") {
        Some(text) => text.parse::<i32>().map_err(|_| format!("Failed to parse iterations count: {text}"))?,
        None => ITERATIONS_MIN,
    };
    let (password, salted) = (parts.remove("password"), parts.remove("saltedpassword"));
    if password.is_none() && salted.is_some() && salt.is_none() {
        return Err("You must supply 'salt' with 'saltedpassword' to add-scram".to_owned());
    }
    let salted = match (password, salted) {
        (None, None) => return Err("You must supply one of 'password' or 'saltedpassword' to add-scram".to_owned()),
        (None, Some(text)) => base64(text).ok_or_else(|| format!("Failed to decode given saltedPassword: {text}"))?,
        (Some(_), _) => Vec::new(),
    };
    if !parts.is_empty() {
        return Err(format!("Unknown SCRAM configurations: {}", parts.into_keys().collect::<Vec<_>>().join(", ")));
    }
    let java_name = mechanism.name().replace('-', "_");
    if iterations < ITERATIONS_MIN {
        return Err(format!("The 'iterations' value must be >= {ITERATIONS_MIN} for add-scram using {java_name}"));
    }
    if iterations > ITERATIONS_MAX {
        return Err(format!("The 'iterations' value must be <= {ITERATIONS_MAX} for add-scram using {java_name}"));
    }
    let salt = salt.unwrap_or_else(|| random_bytes().to_vec());
    let salted = match password {
        Some(password) => mechanism.salted_password(password.as_bytes(), &salt, iterations),
        None => salted,
    };
    let (stored_key, server_key) = mechanism.keys(&salted);
    Ok(UserScramCredentialRecord {
        name: name.to_owned().into(),
        mechanism: mechanism as i8,
        salt: salt.into(),
        stored_key: stored_key.into(),
        server_key: server_key.into(),
        iterations,
        ..Default::default()
    })
}

/// Returns the record as Kafka's tool prints it.
// DIFFERS: `kafka-storage format --add-scram` prints the SCRAM salt and keys in Kafka, so anyone who reads its output
// can guess passwords offline. Zwirn redacts them.
pub fn java_text(record: &UserScramCredentialRecord<'_>) -> String {
    format!(
        "ApiMessageAndVersion(UserScramCredentialRecord(name='{}', mechanism={}, salt=(redacted), \
         storedKey=(redacted), serverKey=(redacted), iterations={}) at version 0)",
        record.name, record.mechanism, record.iterations
    )
}

/// Decodes base64 with or without padding.
fn base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    LENIENT.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_recorded() {
        let given = r#"SCRAM-SHA-256=[name=carol,password=carol-secret,iterations=4096,salt="Z29sZGVuLXNhbHQ="]"#;
        let record = parse(given).unwrap();
        let bytes = |bytes: &[u8]| bytes.iter().map(|byte| (*byte as i8).to_string()).collect::<Vec<_>>().join(", ");
        let secrets =
            [&record.salt, &record.stored_key, &record.server_key].map(|secret| format!("[{}]", bytes(secret)));
        let mut recorded = include_str!("../../tests/golden/storage-format-add-scram.txt").to_owned();
        for secret in secrets {
            assert!(recorded.contains(&secret), "{secret}");
            recorded = recorded.replace(&secret, "(redacted)");
        }
        assert!(recorded.contains(&java_text(&record)), "{recorded}");
    }

    #[test]
    fn a_salted_password_makes_the_same_keys() {
        let by_password = parse("SCRAM-SHA-512=[name=a,password=b,iterations=5000,salt=N3E=]").unwrap();
        let salted = Mechanism::Sha512.salted_password(b"b", b"7q", 5000);
        assert_eq!(by_password.stored_key.as_ref(), Mechanism::Sha512.keys(&salted).0.as_slice());
        let by_salted = parse("SCRAM-SHA-256=[name=a,iterations=5000,salt=N3E=,saltedpassword=YCE=]").unwrap();
        assert_eq!(by_salted.stored_key.as_ref(), Mechanism::Sha256.keys(b"`!").0.as_slice());
    }
}
