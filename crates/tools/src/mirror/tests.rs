use metadata::mirror::{Action, Cut, PartitionReport};
use protocol::error::ErrorCode;
use protocol::{LeaderEpoch, Offset};

use super::reverse::Reversal;
use super::*;
use crate::props::Props;

fn values(text: &str) -> settings::Values {
    Props::parse(&text.replace(' ', "\n")).values().clone()
}

fn mirror(settings: &str) -> MirrorReport {
    let settings = values(settings).into_iter().map(|(key, value)| (key, Some(value))).collect();
    MirrorReport { settings, topics: [("a.b".to_owned(), TopicReport::default())].into(), ..Default::default() }
}

#[test]
fn a_name_or_a_value_is_never_taken_for_the_action() {
    let normal = |line: &str| options::normalize(&Vec::from_iter(line.split(' ').map(str::to_owned))).join(" ");
    assert_eq!(normal("--mirror delete --topics list --stop"), "failover --mirror=delete --topics=list");
    assert_eq!(normal("describe --json failover"), "describe --json --mirror=failover");
    assert_eq!(normal("create dr --acls --from a:1"), "create --mirror=dr --acls=.* --from=a:1");
}

#[test]
fn a_file_loses_its_client_keys_but_a_misspelled_selection_is_refused() {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let terminal = &mut Terminal { out: &mut out, err: &mut err };
    let adapted = settings::adapt(values("acks=1 hunter2 ssl.truststore.location=ca.pem"), terminal).unwrap();
    assert!(adapted.len() == 1 && adapted["ssl.truststore.location"].starts_with('/'));
    assert!(settings::adapt(values("topic.include=a"), terminal).is_err());
    assert!(!String::from_utf8(err).unwrap().contains("hunter2"));
}

#[test]
fn a_reversal_loses_neither_a_login_nor_a_selection() {
    let changes = |is_whole, is_running, more| {
        let existing = MirrorReport { is_running, ..mirror(&format!("topics.include=x security.protocol=SSL {more}")) };
        let reversal = Reversal { given: values("bootstrap.servers=b:1 source.cluster.id=b"), existing, is_whole };
        let forward =
            mirror("bootstrap.servers=a:1 security.protocol=SASL_SSL topics.include=y acls.include=.* stopped=true");
        let Ok(Action::Alter(changes)) = reversal.action(&forward, true) else { panic!("the mirror exists") };
        assert!(!changes.contains_key("security.protocol") && changes["stopped"].is_none());
        ["topics.include", "topics.reversed", "acls.include"].map(|key| changes[key].clone().unwrap_or_default())
    };
    assert_eq!(changes(true, false, ""), ["y", "", ".*"]);
    assert_eq!(changes(true, true, "topics.reversed=c"), ["y", "", ".*"]);
    assert_eq!(changes(true, true, "acls.include=z"), ["x", "", "z"]);
    assert_eq!(changes(false, true, "acls.include=z"), ["x", "", "z"]);
    assert_eq!(changes(false, true, "topics.reversed=c"), ["y", r"c,a\.b", ".*"]);
    assert_eq!(changes(false, false, "topics.reversed=c"), ["y", r"a\.b", ".*"]);
}

#[test]
fn a_reversal_keeps_every_setting_local_that_was() {
    let (given, existing) = (values("topic.properties.exclude=a"), mirror("topic.properties.exclude=b"));
    let merged = Reversal { given, existing, is_whole: true }.settings(&mirror("topic.properties.exclude=c"));
    assert_eq!(merged["topic.properties.exclude"], "a,b,c");
}

#[test]
fn a_failback_never_truncates_the_cluster_that_has_taken_over_last() {
    let stopped = |epoch| {
        let (offset, promotion_epoch) = (Offset(5), LeaderEpoch(epoch));
        let cut = Cut { offset, promotion_epoch, source_end: offset, is_complete: true, ..Default::default() };
        TopicReport {
            state: Some(TopicState::Stopped),
            source_id: Uuid::ONE,
            cuts: [(0, cut)].into(),
            ..Default::default()
        }
    };
    let local = crate::client::Topic { error: ErrorCode::None, id: Uuid::ONE, internal: false, partitions: [].into() };
    assert!(failback::check_topic("t", &stopped(2), &local, Some(&stopped(1))).is_ok());
    assert!(failback::check_topic("t", &stopped(1), &local, Some(&stopped(2))).is_err());
}

#[test]
fn a_missing_partition_is_neither_caught_up_nor_at_zero() {
    assert!(switchover::require_equal(&[(("t".to_owned(), 1), 0)].into(), &[].into()).is_err());
    let row = output::partition_row("dr", ("t", 1, &PartitionReport::default()));
    assert_eq!(row[3..], ["unknown", "unknown", "unknown", "UNKNOWN", "unknown"]);
}
