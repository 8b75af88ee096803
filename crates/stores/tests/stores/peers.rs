//! The cloud stores against real servers, which `cargo xtask test --only stores` starts. xtask/src/stores.rs has their settings.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use remote::{ErrorKind, ObjectStore};
use ring::hmac;

use crate::conformance::{self, PART_BYTES};
use crate::{assert_error, connect, errors};

fn endpoint(variable: &str) -> String {
    let url = std::env::var(variable).unwrap_or_else(|_| panic!("{variable} must name the server"));
    assert!(url.starts_with("http://127.0.0.1:"), "{variable} must be on loopback");
    url
}

fn assert_all(location: &str, keys: &str, kind: ErrorKind, text: &str) {
    errors(&*connect(location, keys)).iter().for_each(|error| assert_error(error, kind, text));
}

fn agent() -> ureq::Agent {
    ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build().new_agent()
}

/// `store` is the bucket `public` of SeaweedFS.
fn abandoned_uploads_end_with_their_key(store: &dyn ObjectStore, folder: &str) {
    let (url, encoded) = (format!("{}/public", endpoint("ZWIRN_TEST_S3")), folder.replace(' ', "%20"));
    for name in ["a.log", "a.log2"] {
        assert!(agent().post(format!("{url}/{encoded}/{name}?uploads")).send_empty().unwrap().status().is_success());
    }
    store.delete(&["a.indexes", "a.log"].map(|name| format!("{folder}/{name}"))).unwrap();
    let left =
        agent().get(format!("{url}?uploads&prefix={encoded}")).call().unwrap().body_mut().read_to_string().unwrap();
    assert!(!left.contains("/a.log<") && left.contains("/a.log2<"), "{left}");
}

#[test]
#[ignore = "needs SeaweedFS"]
fn s3() {
    let keys = |secret: &str| {
        format!(
            "storage.s3.endpoint.url={} storage.s3.multipart.upload.part.size={PART_BYTES} \
             storage.aws.access.key.id=zwirn storage.aws.secret.access.key={secret}",
            endpoint("ZWIRN_TEST_S3")
        )
    };
    conformance::run(&*connect("s3://segments", &keys("zwirn-secret")));
    abandoned_uploads_end_with_their_key(&*connect("s3://public", &keys("zwirn-secret")), "of s3");
    assert_all("s3://segments", &keys("hunter2"), ErrorKind::Denied, "check the credentials");
    let missing = connect("s3://missing", &keys("zwirn-secret"));
    assert_error(&missing.get("a/b", 0..1).unwrap_err(), ErrorKind::Unavailable, "create the bucket");
    assert_error(&missing.list("a/", 1).unwrap_err(), ErrorKind::Unavailable, "create the bucket");
    // SeaweedFS would create the bucket, which this user may not.
    assert_error(&missing.put("a/b", &mut &b"x"[..]).unwrap_err(), ErrorKind::Denied, "s3://missing/a/b");
}

/// Google's XML API has the requests of S3, so SeaweedFS serves it for a public bucket. fake-gcs-server lacks that API's uploads.
#[test]
#[ignore = "needs SeaweedFS"]
fn gcs() {
    let keys = format!(
        "storage.gcs.endpoint.url={} storage.gcs.resumable.upload.chunk.size={PART_BYTES} storage.gcs.credentials.default=false",
        endpoint("ZWIRN_TEST_S3")
    );
    conformance::run(&*connect("gs://public", &keys));
    abandoned_uploads_end_with_their_key(&*connect("gs://public", &keys), "of gcs");
    assert_all("gs://segments", &keys, ErrorKind::Denied, "check the credentials");
    assert_error(
        &connect("gs://missing", &keys).get("a/b", 0..1).unwrap_err(),
        ErrorKind::Unavailable,
        "create the bucket",
    );
}

#[test]
#[ignore = "needs Azurite"]
fn azure() {
    let (url, key) = (format!("{}/zwirn", endpoint("ZWIRN_TEST_AZURE")), b"zwirn-secret");
    let token = account_token(key);
    agent().put(format!("{url}/segments?restype=container&{token}")).send_empty().unwrap();
    let with_key = |key: &[u8]| {
        format!(
            "storage.azure.upload.block.size={PART_BYTES} \
             storage.azure.connection.string=AccountName=zwirn;AccountKey={};BlobEndpoint={url}",
            STANDARD.encode(key)
        )
    };
    conformance::run(&*connect("az://segments", &with_key(key)));
    assert_all("az://segments", &with_key(b"hunter2"), ErrorKind::Denied, "check the credentials");
    assert_all("az://missing", &with_key(key), ErrorKind::Unavailable, "create the bucket");
    let store = connect("az://segments", &format!("storage.azure.endpoint.url={url} storage.azure.sas.token={token}"));
    store.put("by-token", &mut &b"x"[..]).unwrap();
    assert_eq!(store.get("by-token", 0..1).unwrap(), b"x");
    store.delete(&["by-token".to_owned()]).unwrap();
}

/// Returns an account SAS that allows everything.
fn account_token(key: &[u8]) -> String {
    let signed = "zwirn\nrwdlac\nb\nsco\n\n2099-01-01\n\n\n2020-12-06\n\n";
    let signature = STANDARD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), signed.as_bytes()));
    let signature = signature.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    format!("sv=2020-12-06&ss=b&srt=sco&sp=rwdlac&se=2099-01-01&sig={signature}")
}
