//! The sources of credentials. Token services and instance metadata are mocks on loopback.

use remote::{ErrorKind, ObjectStore};

use crate::mock::{Mock, ok, response};
use crate::{Scratch, assert_error, try_connect};

const ROLE: &str =
    r#"{"AccessKeyId":"of-role","SecretAccessKey":"hunter2","Token":"t","Expiration":"2099-01-01T00:00:00Z"}"#;

/// Returns the `Authorization` header of a write.
fn authorization(store: &dyn ObjectStore, mock: &Mock) -> String {
    store.put("a", &mut &b"x"[..]).unwrap();
    let requests = mock.take();
    requests[0].lines().find_map(|line| line.strip_prefix("authorization: ")).unwrap().to_owned()
}

#[test]
fn aws_credentials_come_from_the_first_source_that_is_set() {
    let (dir, s3) = (Scratch::new("chain"), Mock::start(|_| ok("")));
    let services = Mock::start(|head| if head.contains("/role ") { ok(ROLE) } else { ok("role") });
    let shared = "[default]\naws_access_key_id=other\naws_secret_access_key=s\n[kafka]\naws_access_key_id = of-profile # new\n\
                  aws_secret_access_key = s\n";
    let (shared, token) = (dir.file("credentials", shared), dir.file("token", "t"));
    let (config, agent) = (dir.file("config", "[profile kafka]\nregion=eu-west-1\n"), format!("{}/role", services.url));
    let mut variables = vec![
        ("AWS_ENDPOINT_URL", s3.url.as_str()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &services.url),
        ("AWS_EC2_METADATA_DISABLED", "false"),
    ];
    for (more, expected, service_requests) in [
        (&[][..], "of-role/", 3),
        (
            &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*agent), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token)],
            "of-role/",
            1,
        ),
        (&[("AWS_SHARED_CREDENTIALS_FILE", &shared), ("AWS_PROFILE", "kafka")], "of-profile/", 0),
        (&[("AWS_CONFIG_FILE", &config)], "/eu-west-1/s3/", 0),
        (&[("AWS_ACCESS_KEY_ID", "of-variable"), ("AWS_SECRET_ACCESS_KEY", "s")], "of-variable/", 0),
    ] {
        variables.extend_from_slice(more);
        let store = try_connect("s3://bucket", "", &variables).unwrap();
        assert!(services.take().is_empty(), "opening a store makes no request");
        for _ in 0..2 {
            assert!(authorization(&*store, &s3).contains(expected), "{expected}");
        }
        assert_eq!(services.take().len(), service_requests, "{expected}");
    }
}

#[test]
fn a_web_identity_is_exchanged_for_credentials() {
    let answer = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>of-sts</AccessKeyId>\
        <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>2099-01-01T00:00:00Z</Expiration>\
        </Credentials></AssumeRoleWithWebIdentityResult></R>";
    let (tls, certificate) = crate::mock::tls();
    let (dir, s3, sts) = (Scratch::new("sts"), Mock::start(|_| ok("")), Mock::with_tls(Some(tls), |_| ok(answer)));
    let (token, authority) = (dir.file("token", "hunter2"), dir.file("ca.pem", &certificate));
    let variables = [
        ("AWS_ENDPOINT_URL_S3", s3.url.as_str()),
        ("AWS_ENDPOINT_URL_STS", &sts.url),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &token),
        ("AWS_ROLE_ARN", "role"),
        ("SSL_CERT_FILE", &authority),
    ];
    assert!(authorization(&*try_connect("s3://bucket", "", &variables).unwrap(), &s3).contains("of-sts/"));
    let error = try_connect("s3://bucket", "", &variables[..4]).unwrap().get("a", 0..1).unwrap_err();
    assert_error(&error, ErrorKind::Denied, "is not trusted");
}

#[test]
fn missing_instance_credentials_are_not_a_missing_object() {
    let (s3, metadata) = (Mock::start(|_| ok("")), Mock::start(|_| response(404, "", "")));
    for (is_off, why) in [("TRUE", "switched off"), ("false", "the answer was 404")] {
        let variables = [
            ("AWS_ENDPOINT_URL", s3.url.as_str()),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &metadata.url),
            ("AWS_EC2_METADATA_DISABLED", is_off),
        ];
        for error in crate::errors(&*try_connect("s3://bucket", "", &variables).unwrap()) {
            assert_error(&error, ErrorKind::Denied, why);
            assert_error(&error, ErrorKind::Denied, "set AWS_ACCESS_KEY_ID");
        }
        assert_eq!(metadata.take().is_empty(), is_off == "TRUE");
    }
    assert!(s3.take().is_empty());
}

#[test]
fn renewed_credentials_files_take_effect_and_broken_ones_do_not() {
    let (dir, mock) = (Scratch::new("renewal"), Mock::start(|_| ok("")));
    for (location, endpoint, key, template) in [
        ("s3://b", "s3", "aws.credentials.file", "aws.access.key.id=@\nrsm.config.storage.aws.secret.access.key=s"),
        ("gs://b", "gcs", "gcs.credentials.path", r#"{"access_token":"@"}"#),
    ] {
        let path = dir.file("file", &template.replace('@', "first"));
        let keys = format!("storage.{endpoint}.endpoint.url={} storage.{key}={path}", mock.url);
        let store = try_connect(location, &keys, &[]).unwrap();
        assert!(authorization(&*store, &mock).contains("first"));
        for text in [&template.replace('@', "second"), "\"hunter2\""] {
            dir.file("file", text);
            assert!(authorization(&*store, &mock).contains("second"));
        }
        let error = try_connect(location, &keys, &[]).err().unwrap();
        assert!(error.contains(&path) && !error.contains("hunter2"), "{error}");
        std::fs::remove_file(&path).unwrap();
        assert!(try_connect(location, &keys, &[]).err().unwrap().contains("cannot be read"));
    }
}

#[test]
fn a_google_service_account_signs_its_own_token() {
    let (dir, mock) = (Scratch::new("google"), Mock::start(|_| ok("")));
    let key = serde_json::json!({
        "type": "service_account",
        "private_key": include_str!("../keys/private.pem"),
        "private_key_id": "1",
        "client_email": "kafka@example.com",
    });
    let keys = format!("storage.gcs.endpoint.url={}", mock.url);
    let store = try_connect("gs://b", &keys, &[("GOOGLE_APPLICATION_CREDENTIALS", &dir.file("key", &key.to_string()))]);
    assert!(authorization(&*store.unwrap(), &mock).starts_with("Bearer ey"));
}

#[test]
fn an_azure_managed_identity_provides_a_token() {
    let token = r#"{"access_token":"of-identity","expires_on":"4102444800"}"#;
    let (blobs, identity) = (Mock::start(|_| ok("")), Mock::start(|_| ok(token)));
    let keys = format!("storage.azure.endpoint.url={}", blobs.url);
    let store = try_connect("az://b", &keys, &[("IDENTITY_ENDPOINT", &identity.url)]).unwrap();
    assert_eq!(authorization(&*store, &blobs), "Bearer of-identity");
}
