//! Listeners on which clients and nodes must authenticate.

use broker::LogInCounts;
use protocol::error::ErrorCode::{SaslAuthenticationFailed, UnsupportedSaslMechanism};
use protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use security::sasl::{Login, Mechanism};
use security::scram::{self, Password};
use security::tokens::password_of;

use super::*;

const SALT: &[u8] = b"sixteen or so of";
const SHA512: scram::Mechanism = scram::Mechanism::Sha512;

/// Controllers authenticate to each other with PLAIN. Brokers and clients have credentials in the bootstrap metadata,
/// and may also use PLAIN.
fn secured(size: i32) -> Cluster {
    secured_and(size, "")
}

pub(super) fn secured_and(size: i32, others: &str) -> Cluster {
    let format = |disk: &MemDisk| {
        let (stored_key, server_key) = SHA512.keys(&SHA512.salted_password(b"node-secret", SALT, 4096));
        let user = UserScramCredentialRecord {
            name: "node".into(),
            mechanism: SHA512 as i8,
            salt: SALT.into(),
            stored_key: stored_key.into(),
            server_key: server_key.into(),
            iterations: 4096,
            ..Default::default()
        };
        let value = MetadataRecord::UserScramCredential(user).encode(0).expect("fits");
        let mut batch = BatchBuilder::new(BatchSpec::default());
        for record in [levels::level_record(30), value] {
            batch.append(0, None, Some(&record), &[]);
        }
        disk.write_atomically(Path::new("/data/bootstrap.checkpoint"), &batch.build()).expect("it takes files");
    };
    let module = "org.apache.kafka.common.security";
    let more = format!(
        "listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT\n\
         sasl.enabled.mechanisms=SCRAM-SHA-512,PLAIN\nsasl.mechanism.controller.protocol=PLAIN\n\
         sasl.mechanism.inter.broker.protocol=SCRAM-SHA-512\nconnections.max.reauth.ms=3000\n\
         delegation.token.secret.key=t-secret\n\
         listener.name.controller.plain.sasl.jaas.config={module}.plain.PlainLoginModule required username=\"c\" \
         password=\"c-secret\" user_c=\"c-secret\";\n\
         listener.name.plaintext.plain.sasl.jaas.config={module}.plain.PlainLoginModule required user_bob=\"b-secret\";\n\
         listener.name.plaintext.scram-sha-512.sasl.jaas.config={module}.scram.ScramLoginModule required \
         username=\"node\" password=\"node-secret\";\n{others}"
    );
    let mut cluster = Cluster::configured(size, &["/data"], &format, &more);
    cluster.close_reasons = Some(Vec::new());
    cluster
}

impl Cluster {
    /// Authenticates and returns the error and message of the last response.
    pub(super) fn log_in(&mut self, id: i32, mechanism: &str, user: &str, password: &str) -> (ErrorCode, String) {
        self.log_in_by(id, mechanism, user, password, false)
    }

    fn log_in_by(
        &mut self,
        id: i32,
        mechanism: &str,
        user: &str,
        password: &str,
        by_token: bool,
    ) -> (ErrorCode, String) {
        let request = SaslHandshakeRequest { mechanism: mechanism.to_owned().into() };
        let bytes = self.ask(id, ApiKey::SaslHandshake, 1, &request);
        let (_, response) = decode_response::<SaslHandshakeRequest<'_>>(&bytes, 1).expect("decodes");
        let Some(mechanism) = Mechanism::of_name(mechanism).filter(|_| response.error_code == 0) else {
            return (ErrorCode::from_i16(response.error_code), format!("{:?}", response.mechanisms));
        };
        let password = Password::new(password.into());
        let mut login = Login { mechanism, user: user.to_owned(), password, by_token };
        let (mut client, mut message) = login.begin("nonce");
        loop {
            let request = SaslAuthenticateRequest { auth_bytes: message.into(), ..Default::default() };
            let bytes = self.ask(id, ApiKey::SaslAuthenticate, 2, &request);
            let (_, response) = decode_response::<SaslAuthenticateRequest<'_>>(&bytes, 2).expect("decodes");
            if response.error_code != 0 {
                let message = response.error_message.unwrap_or_default().to_string();
                return (ErrorCode::from_i16(response.error_code), message);
            }
            match client.step(&mut login, &response.auth_bytes).expect("the node knows the password, too") {
                Some(next) => message = next,
                None => return (ErrorCode::None, response.session_lifetime_ms.to_string()),
            }
        }
    }

    fn hang_up(&mut self, id: i32) {
        if let Some(conn) = self.clients.remove(&id) {
            let now = self.now;
            self.node(id).expect("alive").closed(conn, now);
        }
    }

    /// Returns the reasons of the connection closes since the last call.
    fn close_reasons(&mut self) -> Vec<String> {
        self.clients.clear();
        std::mem::take(self.close_reasons.as_mut().expect("they are noted"))
    }
}

/// Gives users the password `new-secret`.
fn users(names: &[&'static str]) -> AlterUserScramCredentialsRequest<'static> {
    let salted = SHA512.salted_password(b"new-secret", SALT, 4096);
    let upsertion = |name: &&'static str| ScramCredentialUpsertion {
        name: (*name).into(),
        mechanism: SHA512 as i8,
        iterations: 4096,
        salt: SALT.into(),
        salted_password: salted.clone().into(),
        ..Default::default()
    };
    AlterUserScramCredentialsRequest { upsertions: names.iter().map(upsertion).collect(), ..Default::default() }
}

#[test]
fn a_user_may_log_in_everywhere_once_the_answer_is_there() {
    const KEY: ApiKey = ApiKey::AlterUserScramCredentials;
    let mut cluster = secured(3);
    cluster.run_until_ready();
    let controller = cluster.ids().into_iter().find(|id| cluster.node(*id).expect("alive").status().active_controller);
    let controller = controller.expect("there is one");
    let (asked, slow) = (controller % 3 + 1, (controller + 1) % 3 + 1);
    assert_eq!(cluster.log_in(asked, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    // The broker has caught up and has sent its next fetch.
    cluster.run(10);
    cluster.paused.insert(slow);
    let conn = cluster.send(asked, KEY, 0, &users(&["eve"]));
    cluster.run(300);
    assert!(cluster.answers[&conn].is_empty(), "one broker has not heard of it");
    // Other requests do not wait.
    cluster.clients.remove(&asked);
    assert_eq!(cluster.log_in(asked, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    cluster.create_topic(asked, "t", 1, 1);
    assert!(cluster.answers[&conn].is_empty());
    cluster.resume(slow);
    cluster.run(0);
    assert_eq!(cluster.answers[&conn].len(), 1);
    assert_eq!(cluster.log_in(slow, "SCRAM-SHA-512", "eve", "new-secret").0, ErrorCode::None);
    // A broker that hangs for longer delays only one response, and only briefly.
    cluster.paused.insert(slow);
    let began_ms = cluster.now.mono_ms;
    cluster.ask(asked, KEY, 0, &users(&["mallory"]));
    let waited_ms = cluster.now.mono_ms - began_ms;
    assert!((900..1_100).contains(&waited_ms), "{waited_ms}");
    cluster.ask(asked, KEY, 0, &users(&["oscar"]));
    assert!(cluster.now.mono_ms - began_ms < waited_ms + 100);
}

#[test]
fn nodes_that_log_in_replicate_and_survive_their_leader() {
    let mut cluster = secured(3);
    cluster.run_until_ready();
    let ready = (ErrorCode::None, "3000".to_owned());
    assert_eq!(cluster.log_in(1, "SCRAM-SHA-512", "node", "node-secret"), ready);
    let topic = cluster.create_topic(1, "t", 1, 3);
    let leader = cluster.leader(topic);
    if leader != 1 {
        assert_eq!(cluster.log_in(leader, "PLAIN", "bob", "b-secret"), ready);
    }
    assert_eq!(cluster.produce(leader, topic, "a"), (ErrorCode::None, 0));
    // The nodes re-authenticate every three seconds, and none drops out.
    cluster.run(10_000);
    assert_eq!(cluster.node(leader).expect("alive").image().partition(topic, 0).expect("there").isr.len(), 3);
    assert_eq!(cluster.close_reasons(), Vec::<String>::new());
    cluster.kill(leader);
    cluster.run(500);
    let next = cluster.leader(topic);
    assert_ne!(next, leader, "the others saw it go, though they had to log in to watch it");
    assert_eq!(cluster.log_in(next, "PLAIN", "bob", "b-secret"), ready);
    assert_eq!(cluster.produce(next, topic, "b"), (ErrorCode::None, 1));
}

#[test]
fn an_unauthenticated_client_is_not_served() {
    let mut cluster = secured(1);
    cluster.run_until_ready();
    let refused = |cluster: &mut Cluster, mechanism: &str, user: &str, password: &str| {
        let answer = cluster.log_in(1, mechanism, user, password);
        let close_reasons = cluster.close_reasons();
        assert!(close_reasons.len() == 1 && !close_reasons[0].contains("secret"), "{close_reasons:?}");
        (answer, close_reasons[0].clone())
    };
    let ((code, told), noted) = refused(&mut cluster, "PLAIN", "bob", "a-secret");
    assert_eq!(
        (code, told.as_str()),
        (SaslAuthenticationFailed, "Authentication failed: Invalid username or password")
    );
    assert_eq!(noted, "log-in as \"bob\" by PLAIN failed: the password is wrong");
    let ((code, told), noted) = refused(&mut cluster, "SCRAM-SHA-512", "bob", "b-secret");
    assert!(
        code == SaslAuthenticationFailed && told.ends_with("invalid credentials with SASL mechanism SCRAM-SHA-512")
    );
    assert!(noted.ends_with("there is no such user with this mechanism"), "{noted}");
    let ((code, told), _) = refused(&mut cluster, "SCRAM-SHA-256", "node", "node-secret");
    assert_eq!((code, told.as_str()), (UnsupportedSaslMechanism, "[\"SCRAM-SHA-512\", \"PLAIN\"]"));
    cluster.send(1, ApiKey::Metadata, 9, &MetadataRequest::default());
    cluster.run(10);
    assert!(cluster.close_reasons()[0].contains("it has not logged in"));
    // A client that interrupts its authentication gets an error response.
    cluster.ask(1, ApiKey::SaslHandshake, 1, &SaslHandshakeRequest { mechanism: "PLAIN".into() });
    let bytes = cluster.ask(1, ApiKey::ApiVersions, 0, &ApiVersionsRequest::default());
    let (_, response) = decode_response::<ApiVersionsRequest<'_>>(&bytes, 0).expect("decodes");
    assert_eq!(ErrorCode::from_i16(response.error_code), ErrorCode::IllegalSaslState);
    cluster.run(200);
    assert!(cluster.close_reasons()[0].contains("ApiVersions came before the log-in had ended"));
}

#[test]
fn a_session_ends_unless_it_is_renewed_by_the_same_user() {
    let mut cluster = secured(1);
    cluster.run_until_ready();
    assert_eq!(cluster.log_in(1, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    cluster.run(2_000);
    assert_eq!(cluster.log_in(1, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    cluster.run(2_000);
    cluster.create_topic(1, "t", 1, 1);
    cluster.run(2_000);
    cluster.send(1, ApiKey::Metadata, 9, &MetadataRequest::default());
    cluster.run(10);
    assert!(cluster.close_reasons()[0].contains("its session has ended"));
    // The client re-authenticates as a different, valid user.
    let request = users(&["eve", "node"]);
    assert_eq!(cluster.log_in(1, "SCRAM-SHA-512", "node", "node-secret").0, ErrorCode::None);
    cluster.ask(1, ApiKey::AlterUserScramCredentials, 0, &request);
    assert_eq!(cluster.log_in(1, "SCRAM-SHA-512", "eve", "new-secret").0, SaslAuthenticationFailed);
    assert!(cluster.close_reasons()[0].contains("it was another user before"));
    assert_eq!(cluster.log_in(1, "SCRAM-SHA-512", "node", "node-secret").0, SaslAuthenticationFailed);
    cluster.close_reasons();
    assert_eq!(cluster.log_in(1, "SCRAM-SHA-512", "node", "new-secret").0, ErrorCode::None);
    cluster.hang_up(1);
    let counts: Vec<_> = cluster.node(1).expect("alive").log_ins().iter().collect();
    let plain = LogInCounts { successful: 1, renewed: 1, expired: 1, ..Default::default() };
    let scram = LogInCounts { successful: 2, failed: 1, renewals_failed: 1, ..Default::default() };
    assert_eq!(
        counts,
        [("PLAINTEXT", "PLAIN", plain), ("PLAINTEXT", "SCRAM-SHA-512", scram)],
        "each counts where it belongs"
    );
}

#[test]
fn an_externally_verified_session_ends_with_its_credential() {
    let module = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule";
    let others = format!(
        "sasl.enabled.mechanisms=OAUTHBEARER\nsasl.mechanism.inter.broker.protocol=OAUTHBEARER\n\
         listener.name.controller.sasl.enabled.mechanisms=PLAIN\n\
         listener.name.plaintext.oauthbearer.sasl.jaas.config={module} required;\n"
    );
    let mut cluster = secured_and(3, &others);
    cluster.run_until_ready();
    let say = |cluster: &mut Cluster, message: &str| {
        let request = SaslAuthenticateRequest { auth_bytes: message.as_bytes().into(), ..Default::default() };
        let bytes = cluster.ask(1, ApiKey::SaslAuthenticate, 2, &request);
        let (_, response) = decode_response::<SaslAuthenticateRequest<'_>>(&bytes, 2).expect("decodes");
        (ErrorCode::from_i16(response.error_code), response.session_lifetime_ms, response.auth_bytes.to_vec())
    };
    let begin = |cluster: &mut Cluster| {
        cluster.ask(1, ApiKey::SaslHandshake, 1, &SaslHandshakeRequest { mechanism: "OAUTHBEARER".into() });
    };
    begin(&mut cluster);
    // The credential expires before connections.max.reauth.ms.
    assert_eq!(say(&mut cluster, "alice 1500"), (ErrorCode::None, 1500, Vec::new()));
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(2_000);
    cluster.send(1, ApiKey::Metadata, 9, &MetadataRequest::default());
    cluster.run(10);
    assert!(cluster.close_reasons()[0].contains("its session has ended"));
    begin(&mut cluster);
    assert_eq!(say(&mut cluster, "nobody"), (ErrorCode::None, 0, b"no".to_vec()));
    assert_eq!(say(&mut cluster, "why").0, SaslAuthenticationFailed);
    assert!(cluster.close_reasons()[0].ends_with("log-in by OAUTHBEARER failed: nobody knows it"));
    // An attempt before the provider is ready is not a failure. The connection just closes.
    let failures = |cluster: &mut Cluster| {
        let log_ins = cluster.node(1).expect("alive").log_ins();
        log_ins.iter().map(|(_, _, counts)| counts.failed).sum::<u64>()
    };
    let failed = failures(&mut cluster);
    begin(&mut cluster);
    let request = SaslAuthenticateRequest { auth_bytes: b"early".into(), ..Default::default() };
    let conn = cluster.send(1, ApiKey::SaslAuthenticate, 2, &request);
    cluster.run(10);
    assert!(cluster.close_reasons()[0].ends_with("it is not valid yet; it may try again"));
    assert!(cluster.answers[&conn].is_empty() && failures(&mut cluster) == failed);
    // The nodes re-authenticate to each other repeatedly.
    cluster.run(10_000);
    assert_eq!(cluster.node(1).expect("alive").image().partition(topic, 0).expect("there").isr.len(), 3);
    assert_eq!(cluster.close_reasons(), Vec::<String>::new());
}

/// Clients before Kafka 1.0 send handshake version 0 and then SASL messages without headers.
#[test]
fn an_old_client_logs_in_without_headers() {
    let mut cluster = secured(1);
    cluster.run_until_ready();
    for (password, is_authenticated) in [("b-secret", true), ("a-secret", false)] {
        cluster.ask(1, ApiKey::SaslHandshake, 0, &SaslHandshakeRequest { mechanism: "PLAIN".into() });
        let conn = cluster.clients[&1];
        cluster.send_frame(1, conn, format!("\0bob\0{password}").into_bytes());
        cluster.run(200);
        assert_eq!(cluster.answers.get_mut(&conn).and_then(VecDeque::pop_front).is_some(), is_authenticated);
        if is_authenticated {
            cluster.create_topic(1, "t", 1, 1);
            cluster.hang_up(1);
        }
    }
    assert!(cluster.close_reasons()[0].contains("the password is wrong"));
}

#[test]
fn a_users_quota_is_for_that_user() {
    let mut cluster = secured(1);
    cluster.run_until_ready();
    for (mechanism, user, password, is_free) in
        [("SCRAM-SHA-512", "node", "node-secret", true), ("PLAIN", "bob", "b-secret", false)]
    {
        assert_eq!(cluster.log_in(1, mechanism, user, password).0, ErrorCode::None);
        let topic = cluster.create_topic(1, user, 1, 1);
        cluster.alter_quotas(1, &[("user", Some("bob"))], "producer_byte_rate", 10.0);
        assert_eq!(cluster.produce(1, topic, "more than ten bytes").0, ErrorCode::None);
        assert_eq!(cluster.may_read(1), is_free, "{user}");
        cluster.hang_up(1);
    }
}

#[test]
fn a_connection_by_token_ends_with_the_token() {
    let mut cluster = secured(3);
    cluster.run_until_ready();
    assert_eq!(cluster.log_in(1, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    let request = CreateDelegationTokenRequest { max_lifetime_ms: 2_000, ..Default::default() };
    let token = |cluster: &mut Cluster| {
        let bytes = cluster.ask(1, ApiKey::CreateDelegationToken, 3, &request);
        let (_, token) = decode_response::<CreateDelegationTokenRequest<'_>>(&bytes, 3).expect("decodes");
        assert_eq!((token.error_code, &*token.principal_name), (0, "bob"));
        (token.token_id.to_string(), token.hmac.to_vec())
    };
    let (short, key) = token(&mut cluster);
    let password = password_of(&key).reveal().clone();
    cluster.run(100);
    assert_eq!(cluster.log_in_by(2, "SCRAM-SHA-512", &short, &password, false).0, SaslAuthenticationFailed);
    assert!(cluster.close_reasons()[0].contains("tokenauth"));
    let (code, left_ms) = cluster.log_in_by(2, "SCRAM-SHA-512", &short, &password, true);
    assert_eq!(code, ErrorCode::None);
    assert!((1..2_000).contains(&left_ms.parse::<i64>().expect("a number")), "{left_ms}");
    let bytes = cluster.ask(2, ApiKey::CreateDelegationToken, 3, &request);
    let (_, refused) = decode_response::<CreateDelegationTokenRequest<'_>>(&bytes, 3).expect("decodes");
    assert_eq!(ErrorCode::from_i16(refused.error_code), ErrorCode::DelegationTokenRequestNotAllowed);
    cluster.run(2_000);
    cluster.send(2, ApiKey::Metadata, 9, &MetadataRequest::default());
    cluster.run(10);
    assert!(cluster.close_reasons()[0].contains("its session has ended"));
    assert_eq!(cluster.log_in_by(2, "SCRAM-SHA-512", &short, &password, true).0, SaslAuthenticationFailed);
    assert!(cluster.close_reasons()[0].contains("the delegation token has expired"));
    // A revoked token ends its connection too.
    assert_eq!(cluster.log_in(1, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    let (leaked, key) = token(&mut cluster);
    cluster.run(100);
    assert_eq!(cluster.log_in_by(3, "SCRAM-SHA-512", &leaked, password_of(&key).reveal(), true).0, ErrorCode::None);
    let request = ExpireDelegationTokenRequest { hmac: key.into(), expiry_time_period_ms: -1, ..Default::default() };
    cluster.ask(1, ApiKey::ExpireDelegationToken, 2, &request);
    cluster.run(100);
    assert!(cluster.close_reasons()[0].contains("its session has ended"));
}
