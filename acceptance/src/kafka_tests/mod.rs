//! `cargo xtask kafka-tests`: runs Apache Kafka's own integration tests from Maven Central against `zwirn` processes.
//! The tests start brokers as `kafka.server.BrokerServer` and `ControllerServer` objects. `acceptance/kafka-tests` has
//! classes of these names, which come first on the class path and start a process instead. The tests are unmodified,
//! and without these classes they run against Apache Kafka.

mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use crate::clients::Failure;
use crate::clients::install;
use crate::env::{Side, release_binary};
use crate::jars::{KAFKA_VERSION, PREVIOUS_KAFKA_VERSION};
use crate::process;
use crate::stages;
use report::{KnownFailures, Outcome, Test};

const USAGE: &str = "usage: cargo xtask kafka-tests [--against zwirn|kafka] [--only CLASS[#METHOD]]...";

/// `cargo xtask test` runs these. They take a few seconds and cover much of what clients and tools ask of a secured
/// cluster.
const EVERY_TIME: [&str; 2] = ["DelegationTokenCommandTest", "DescribeAuthorizedOperationsTest"];

/// These run without `--only`: all of core's tests of single requests, administration, transactions, the group
/// coordinator's log, logins, TLS, ACLs and delegation tokens. The list omits classes that need a missing
/// feature, and those whose brokers load a Java class that
/// `acceptance/kafka-tests/src/Doors.scala` cannot replace: GroupAuthorizerIntegrationTest,
/// GroupEndToEndAuthorizationTest, SaslPlainSslEndToEndAuthorizationTest, SslAdminIntegrationTest,
/// AlterUserScramCredentialsRequestTest and DescribeUserScramCredentialsRequestNotAuthorizedTest.
const CLASSES: &[&str] = &[
    "integration.kafka.api.ClientOAuthIntegrationTest",
    "kafka.api.AuthorizerIntegrationTest",
    "kafka.api.DelegationTokenEndToEndAuthorizationTest",
    "kafka.api.DelegationTokenEndToEndAuthorizationWithOwnerTest",
    "kafka.api.GroupCoordinatorIntegrationTest",
    "kafka.api.PlaintextAdminIntegrationTest",
    "kafka.api.PlaintextEndToEndAuthorizationTest",
    "kafka.api.SaslClientsWithInvalidCredentialsTest",
    "kafka.api.SaslGssapiSslEndToEndAuthorizationTest",
    "kafka.api.SaslMultiMechanismConsumerTest",
    "kafka.api.SaslOAuthBearerSslEndToEndAuthorizationTest",
    "kafka.api.SaslPlaintextConsumerTest",
    "kafka.api.SaslScramSslEndToEndAuthorizationTest",
    "kafka.api.SaslSslAdminIntegrationTest",
    "kafka.api.SaslSslConsumerTest",
    "kafka.api.SslConsumerTest",
    "kafka.api.SslEndToEndAuthorizationTest",
    "kafka.api.SslProducerSendTest",
    "kafka.server.AddPartitionsToTxnRequestServerTest",
    "kafka.server.AlterReplicaLogDirsRequestTest",
    "kafka.server.ApiVersionsRequestTest",
    "kafka.server.ConsumerGroupDescribeRequestTest",
    "kafka.server.ConsumerGroupHeartbeatRequestTest",
    "kafka.server.DelegationTokenRequestsOnPlainTextTest",
    "kafka.server.DelegationTokenRequestsTest",
    "kafka.server.DelegationTokenRequestsWithDisableTokenFeatureTest",
    "kafka.server.DeleteGroupsRequestTest",
    "kafka.server.DeleteRecordsRequestTest",
    "kafka.server.DeleteTopicsRequestTest",
    "kafka.server.DescribeClusterRequestTest",
    "kafka.server.DescribeGroupsRequestTest",
    "kafka.server.DescribeLogDirsRequestTest",
    "kafka.server.DescribeQuorumRequestTest",
    "kafka.server.DescribeUserScramCredentialsRequestTest",
    "kafka.server.DynamicBrokerReconfigurationTest",
    "kafka.server.EdgeCaseRequestTest",
    "kafka.server.FetchRequestTest",
    "kafka.server.GssapiAuthenticationTest",
    "kafka.server.HeartbeatRequestTest",
    "kafka.server.JoinGroupRequestTest",
    "kafka.server.LeaveGroupRequestTest",
    "kafka.server.ListGroupsRequestTest",
    "kafka.server.ListOffsetsRequestTest",
    "kafka.server.MultipleListenersWithAdditionalJaasContextTest",
    "kafka.server.MultipleListenersWithDefaultJaasContextTest",
    "kafka.server.OffsetCommitRequestTest",
    "kafka.server.OffsetDeleteRequestTest",
    "kafka.server.OffsetFetchRequestTest",
    "kafka.server.OffsetsForLeaderEpochRequestTest",
    "kafka.server.SaslApiVersionsRequestTest",
    "kafka.server.ShareFetchAcknowledgeRequestTest",
    "kafka.server.ShareGroupDescribeRequestTest",
    "kafka.server.ShareGroupHeartbeatRequestTest",
    "kafka.server.StreamsGroupDescribeRequestTest",
    "kafka.server.StreamsGroupHeartbeatRequestTest",
    "kafka.server.StreamsGroupTopologyDescriptionNoPluginRequestTest",
    "kafka.server.SyncGroupRequestTest",
    "kafka.server.TxnOffsetCommitRequestTest",
    "kafka.server.WriteTxnMarkersRequestTest",
    "org.apache.kafka.clients.admin.DescribeAuthorizedOperationsTest",
    "org.apache.kafka.clients.consumer.SaslPlainPlaintextConsumerTest",
    "org.apache.kafka.clients.consumer.ShareConsumerRackAwareTest",
    "org.apache.kafka.clients.consumer.ShareConsumerTest",
    "org.apache.kafka.server.requests.ProduceRequestTest",
    "org.apache.kafka.tools.AclCommandTest",
    "org.apache.kafka.tools.DelegationTokenCommandTest",
    "org.apache.kafka.tools.UserScramCredentialsCommandTest",
    "org.apache.kafka.tools.consumer.group.ConsumerGroupCommandAuthorizationTest",
    "org.apache.kafka.tools.consumer.group.ConsumerGroupCommandSaslAuthenticationTest",
];

/// The Apache Kafka modules whose tests can be selected, or whose helpers those tests need.
const TEST_JARS: [&str; 11] = [
    "kafka_2.13",
    "kafka-clients",
    "kafka-coordinator-common",
    "kafka-group-coordinator",
    "kafka-metadata",
    "kafka-raft",
    "kafka-server",
    "kafka-server-common",
    "kafka-storage",
    "kafka-tools",
    "kafka-transaction-coordinator",
];
/// The modules that publish their tests' helpers separately.
const FIXTURE_JARS: [&str; 8] = [
    "kafka-clients",
    "kafka-coordinator-common",
    "kafka-group-coordinator",
    "kafka-metadata",
    "kafka-raft",
    "kafka-server",
    "kafka-server-common",
    "kafka-storage",
];
/// Maven Central has these tests only up to the previous release. They run with the current release's clients.
const CLIENT_TESTS: &str = "org.apache.kafka:kafka-clients-integration-tests";
/// The directory of the helpers that those tests call and that the current release lacks, and the test that needs them.
const PREVIOUS_CLASSES: &str = "previous-release-classes";
const NEEDS_PREVIOUS_CLASSES: &str = "org.apache.kafka.clients.consumer.ShareConsumerTest";
const MAIN_JARS: [&str; 5] =
    ["kafka_2.13", "kafka-streams", "kafka-test-common-internal-api", "kafka-test-common-runtime", "kafka-tools"];
/// The test dependencies of Kafka's build, and a Scala compiler of the same version as Kafka's Scala library.
const OTHER_JARS: [&str; 17] = [
    "no.nav.security:mock-oauth2-server:2.2.1",
    // Every login test has a field of Kafka's Kerberos server, even if it does not start one.
    "org.apache.directory.api:api-ldap-codec-standalone:1.0.0",
    "org.apache.directory.server:apacheds-core-api:2.0.0-M24",
    "org.apache.directory.server:apacheds-interceptor-kerberos:2.0.0-M24",
    "org.apache.directory.server:apacheds-jdbm-partition:2.0.0-M24",
    "org.apache.directory.server:apacheds-ldif-partition:2.0.0-M24",
    "org.apache.directory.server:apacheds-mavibot-partition:2.0.0-M24",
    "org.apache.directory.server:apacheds-protocol-kerberos:2.0.0-M24",
    "org.apache.directory.server:apacheds-protocol-ldap:2.0.0-M24",
    "org.apache.directory.server:apacheds-protocol-shared:2.0.0-M24",
    "org.bouncycastle:bcpkix-jdk18on:1.80",
    "org.hamcrest:hamcrest:3.0",
    "org.junit.jupiter:junit-jupiter:5.14.4",
    "org.junit.platform:junit-platform-console:1.14.4",
    "org.mockito:mockito-core:5.14.2",
    "org.mockito:mockito-junit-jupiter:5.14.2",
    "org.scala-lang:scala-compiler:2.13.18",
];

const KNOWN: &str = "acceptance/kafka-tests/known.txt";

/// A class and its selected methods. No methods means all.
struct Selected {
    class: String,
    methods: Vec<String>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let mut against = Side::Zwirn;
    let mut only = Vec::new();
    for pair in args.chunks(2) {
        match *pair {
            ["--against", "zwirn"] => against = Side::Zwirn,
            ["--against", "kafka"] => against = Side::Kafka,
            ["--only", name] => only.push(name),
            _ => return Err(USAGE.to_owned()),
        }
    }
    let selection = selection(&only);
    let jvm = Jvm::new(root, against)?;
    // Apache Kafka has no known failures.
    let known = match against {
        Side::Zwirn => KnownFailures::read(&root.join(KNOWN))?,
        Side::Kafka => KnownFailures::default(),
    };
    println!("{:<56} {:>6} {:>6} {:>10} {:>7}", "class", "passed", "failed", "not for us", "seconds");
    let (mut failed, mut all, mut is_whole_suite) = (0, Vec::new(), only.is_empty());
    for selected in &selection {
        let started = Instant::now();
        let tests = jvm.run(selected);
        failed += print_class(&selected.class, &tests, &known, started.elapsed().as_secs());
        is_whole_suite &= tests.is_ok();
        all.extend(tests.unwrap_or_default());
    }
    let stale = check_stale(&known, &all, is_whole_suite);
    if failed == 0 {
        return stale;
    }
    stale.unwrap_or_else(|why| println!("{why}"));
    Err(format!("{failed} failed; what the nodes and the tests said is in {}", jvm.place.join("runs").display()))
}

pub fn stage(root: &Path) -> Result<stages::Outcome, String> {
    let jvm = match Jvm::new(root, Side::Zwirn) {
        Ok(jvm) => jvm,
        Err(Failure::Skipped(why)) => return Ok(stages::Outcome::Skipped(why)),
        Err(Failure::Failed(why)) => return Err(why),
    };
    let known = KnownFailures::read(&root.join(KNOWN))?;
    let mut passed = 0;
    for selected in selection(&EVERY_TIME) {
        let tests = jvm.run(&selected)?;
        let results = Results::of(&tests, &known);
        if !results.failures.is_empty() {
            return Err(results.failures.join("\n"));
        }
        check_stale(&known, &tests, false)?;
        passed += results.passed;
    }
    Ok(stages::Outcome::Note(format!("{passed} tests")))
}

fn check_stale(known: &KnownFailures, tests: &[Test], is_whole_suite: bool) -> Result<(), String> {
    match &known.stale(tests, is_whole_suite)[..] {
        [] => Ok(()),
        stale => Err(format!("remove these entries from {KNOWN}, because they no longer fail: {}", stale.join(", "))),
    }
}

/// Returns one entry per class, because each runs in its own JVM. The names in [`CLASSES`] need no package.
fn selection(only: &[&str]) -> Vec<Selected> {
    let whole = |class: &str| Selected { class: class.to_owned(), methods: Vec::new() };
    if only.is_empty() {
        return CLASSES.iter().map(|class| whole(class)).collect();
    }
    let mut out: Vec<Selected> = Vec::new();
    for name in only {
        let (class, method) = name.split_once('#').map_or((*name, None), |(class, method)| (class, Some(method)));
        let full = CLASSES.iter().find(|full| full.rsplit('.').next() == Some(class)).unwrap_or(&class);
        let at = out.iter().position(|selected| selected.class == *full).unwrap_or_else(|| {
            out.push(whole(full));
            out.len() - 1
        });
        out[at].methods.extend(method.map(str::to_owned));
    }
    out
}

/// The results of one class, with a line for each test that did not pass.
struct Results {
    passed: usize,
    failures: Vec<String>,
    not_for_us: Vec<String>,
}

impl Results {
    fn of(tests: &[Test], known: &KnownFailures) -> Results {
        let passed = tests.iter().filter(|test| test.outcome == Outcome::Passed).count();
        let (mut failures, mut not_for_us) = (Vec::new(), Vec::new());
        for test in tests {
            if let Outcome::Failed { message, .. } = &test.outcome {
                match known.reason(test) {
                    Some(reason) => not_for_us.push(format!("    {}: {reason}", test.name)),
                    None => failures.push(format!("    {}: FAILED: {message}", test.name)),
                }
            }
        }
        Results { passed, failures, not_for_us }
    }
}

/// Prints a class's line and its failures, and returns their number.
fn print_class(class: &str, tests: &Result<Vec<Test>, String>, known: &KnownFailures, seconds: u64) -> usize {
    let tests = match tests {
        Ok(tests) => tests,
        Err(why) => {
            println!("{class:<56} {:>6} {:>6} {:>10} {seconds:>7}\n    FAILED: {why}", "-", "-", "-");
            return 1;
        }
    };
    let Results { passed, failures, not_for_us } = Results::of(tests, known);
    println!("{class:<56} {passed:>6} {:>6} {:>10} {seconds:>7}", failures.len(), not_for_us.len());
    not_for_us.iter().chain(&failures).for_each(|line| println!("{line}"));
    failures.len()
}

/// The jars, our classes, and the directory for the runs.
struct Jvm {
    place: PathBuf,
    class_path: String,
    /// This is `None` if the tests should start Kafka's own brokers.
    zwirn: Option<PathBuf>,
}

impl Jvm {
    fn new(root: &Path, against: Side) -> Result<Jvm, Failure> {
        let place = process::target_dir(root).join(format!("kafka-tests-{KAFKA_VERSION}"));
        let sources = root.join("acceptance/kafka-tests");
        let kafka = |artifact: &&str| format!("org.apache.kafka:{artifact}:{KAFKA_VERSION}");
        let mut coordinates: Vec<String> = MAIN_JARS.iter().map(kafka).collect();
        coordinates.extend(TEST_JARS.iter().map(|artifact| format!("{}:test", kafka(artifact))));
        coordinates.extend(FIXTURE_JARS.iter().map(|artifact| format!("{}:test-fixtures", kafka(artifact))));
        coordinates.push(format!("{CLIENT_TESTS}:{PREVIOUS_KAFKA_VERSION}:test"));
        coordinates.extend(OTHER_JARS.iter().map(|&jar| jar.to_owned()));
        let coordinates: Vec<&str> = coordinates.iter().map(String::as_str).collect();
        install::jars(&place.join("jars"), &coordinates)?;
        let libs = place.join("jars/libs/*");
        let mut class_path = format!("{}:{}", sources.join("resources").display(), libs.display());
        compile(&sources.join("previous-release"), &libs, &place.join(PREVIOUS_CLASSES))?;
        let zwirn = match against {
            Side::Kafka => None,
            Side::Zwirn => {
                let classes = place.join("classes");
                compile(&sources.join("src"), &libs, &classes)?;
                class_path = format!("{}:{class_path}", classes.display());
                Some(release_binary(root)?)
            }
        };
        Ok(Jvm { place, class_path, zwirn })
    }

    /// Runs the selected tests of a class. Failing tests are a result, not an error.
    fn run(&self, selected: &Selected) -> Result<Vec<Test>, String> {
        let dir = self.place.join("runs").join(&selected.class);
        let failed = |e: std::io::Error| format!("{}: {e}", dir.display());
        if dir.exists() {
            fs::remove_dir_all(&dir).map_err(failed)?;
        }
        fs::create_dir_all(dir.join("tmp")).map_err(failed)?;
        let output = fs::File::create(dir.join("output.txt")).map_err(failed)?;
        let mut java = Command::new("java");
        java.current_dir(&dir).stdout(output.try_clone().map_err(failed)?).stderr(output);
        // Mockito loads an agent into the running JVM to create its objects.
        java.args(["-Xmx2g", "-XX:+EnableDynamicAgentLoading", "-Djava.awt.headless=true"]);
        // Kafka's Kerberos server makes the JVM reload its Kerberos configuration.
        java.args(["--add-exports=java.security.jgss/sun.security.krb5=ALL-UNNAMED"]);
        java.arg(format!("-Djava.io.tmpdir={}", dir.join("tmp").display()));
        if let Some(zwirn) = &self.zwirn {
            java.arg(format!("-Dzwirn.binary={}", zwirn.display())).arg(format!("-Dzwirn.logs={}", dir.display()));
        }
        let class_path = match selected.class == NEEDS_PREVIOUS_CLASSES {
            true => format!("{}:{}", self.place.join(PREVIOUS_CLASSES).display(), self.class_path),
            false => self.class_path.clone(),
        };
        java.args(["-cp", &class_path, "org.junit.platform.console.ConsoleLauncher", "execute"]);
        java.args(["--disable-banner", "--disable-ansi-colors", "--details=tree", "--reports-dir=."]);
        java.arg(format!("--select-class={}", selected.class));
        java.args(selected.methods.iter().map(|method| format!("--include-methodname=.*#{method}")));
        let status = java.status().map_err(|e| format!("cannot run java: {e}"))?;
        // The directories of stopped clusters are large, and the tests do not always delete them.
        fs::remove_dir_all(dir.join("tmp")).map_err(failed)?;
        let report = fs::read_to_string(dir.join("TEST-junit-jupiter.xml"));
        let tests = report.map(|text| report::tests(&text)).unwrap_or_default();
        let has_failed = tests.iter().any(|test| matches!(test.outcome, Outcome::Failed { .. }));
        if tests.is_empty() || (!status.success() && !has_failed) {
            return Err(format!(
                "no test has run, or not to its end ({status}): see {}",
                dir.join("output.txt").display()
            ));
        }
        Ok(tests)
    }
}

/// Compiles with the Scala compiler in the same jars, unless these sources are compiled already. A compile error is a
/// failure.
fn compile(sources: &Path, libs: &Path, classes: &Path) -> Result<(), Failure> {
    let failed = |e: std::io::Error| Failure::Failed(format!("{}: {e}", sources.display()));
    let entries = fs::read_dir(sources).map_err(failed)?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>().map_err(failed)?;
    files.sort();
    let texts = files.iter().map(fs::read_to_string).collect::<std::io::Result<String>>().map_err(failed)?;
    install::once(classes, &texts, || {
        let mut scalac = Command::new("java");
        scalac.arg("-cp").arg(libs).args(["scala.tools.nsc.Main", "-usejavacp", "-release", "17", "-d"]);
        scalac.arg(classes).args(&files);
        process::output(scalac)?;
        Ok(())
    })
}
