//! Brings a mirror's topics, partitions, settings and ACLs in line with what a broker has read from the source.

use std::collections::{BTreeMap, BTreeSet};

use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::{MetadataRecord, RemoveAccessControlEntryRecord, TopicRecord};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, PartitionKey};
use security::acl::{Acl, PatternType, Permission, ResourceType, WILDCARD};

use super::acls::acl_of;
use super::activation::config_record;
use super::mirrors::{EPOCH_MAX, MirrorChange};
use super::placement::usable_brokers;
use super::{ApiError, RECORDS_MAX_PER_OPERATION, Record, own};
use crate::acls::record_of;
use crate::image::{ConfigResource, MetadataImage};
use crate::mirror::settings::EFFECTIVE_SETTINGS;
use crate::mirror::*;

fn reason(error: ApiError) -> String {
    error.message.unwrap_or_else(|| error.error.name().to_owned())
}

fn names_one_topic(acl: &Acl) -> bool {
    acl.pattern_type == PatternType::Literal as i8 && acl.resource_name != WILDCARD
}

/// The users' topics to which an ACL applies.
fn topics_under<'a>(acl: &'a Acl, image: &'a MetadataImage) -> impl Iterator<Item = Uuid> {
    let prefix = if acl.resource_name == WILDCARD { "" } else { &acl.resource_name };
    let applies = move |name: &str| {
        acl.resource_type == ResourceType::Topic as i8
            && name.starts_with(prefix)
            && (name == prefix || !names_one_topic(acl))
    };
    let topics = image.topic_ids.range(prefix.to_owned()..).take_while(move |(name, _)| applies(name));
    topics.filter(|(name, _)| !crate::is_system_topic(name)).map(|(_, id)| *id)
}

fn is_copy(topic: Uuid, image: &MetadataImage) -> bool {
    image.mirrors.topics.get(&topic).is_some_and(|topic| topic.state != TopicState::Stopped)
}

/// Whether an ACL applies to topics, and none of them is a copy.
fn has_only_own_topics(acl: &Acl, image: &MetadataImage) -> bool {
    topics_under(acl, image).map(|id| is_copy(id, image)).max() == Some(false)
}

impl MirrorChange<'_> {
    pub fn sync_topics(&mut self, topics: &[SourceTopic], settings: &MirrorSettings) {
        for source in topics {
            match self.topic_records(source, settings) {
                Ok(records) => self.write(records),
                Err(why) => drop(self.result.refused.insert(source.name.clone(), why)),
            }
            if self.result.is_partial {
                return;
            }
        }
    }

    fn topic_records(&mut self, source: &SourceTopic, settings: &MirrorSettings) -> Result<Vec<Record>, String> {
        let mut records = Vec::new();
        let is_source = |copy: &MirrorTopic| copy.is_copy_of(source.source_id);
        let (id, count, factor) = match self.image().topic(&source.name) {
            Some(topic) if self.copy(topic.id).is_some_and(is_source) => {
                let factor = topic.partitions.values().next().map(|p| (p.replicas.len() - p.adding.len()) as i16);
                (topic.id, topic.partition_count(), factor)
            }
            None if settings.selects_topic(&source.name) && source.partitions > 0 => {
                self.controller.check_new_name(&source.name).map_err(reason)?;
                let (topic_id, mirror) = (self.controller.random_uuid(), self.mirror.to_owned());
                let copy = MirrorTopic { mirror, state: TopicState::Mirroring, source_id: source.source_id };
                let topic = TopicRecord { name: own(&source.name), topic_id, ..Default::default() };
                records.extend([MetadataRecord::Topic(topic), topic_record(topic_id, Some(&copy))]);
                (topic_id, 0, settings.replication_factor)
            }
            // The broker's metadata were behind.
            _ => return Ok(records),
        };
        records.extend(self.setting_records(source, settings)?);
        let added =
            usize::try_from(source.partitions.saturating_sub(count)).unwrap_or(0).min(RECORDS_MAX_PER_OPERATION);
        if added > 0 {
            let factor = factor.unwrap_or_else(|| self.default_factor(source));
            let epoch = source.leader_epoch.clamp(LeaderEpoch::ZERO, EPOCH_MAX) + EPOCH_LEAD;
            for (number, replicas) in (count..).zip(self.controller.place(added, factor.into())?) {
                let key = PartitionKey::new(id, number);
                records.push(self.controller.partition_record(key, &replicas, epoch).map_err(reason)?);
            }
        }
        Ok(records)
    }

    /// Kafka's default of one replica would make a poor copy of a replicated topic.
    fn default_factor(&self, source: &SourceTopic) -> i16 {
        let brokers = usable_brokers(self.image(), |_| false).len();
        let brokers = i16::try_from(brokers).unwrap_or(i16::MAX);
        source.replication_factor.min(brokers).max(self.controller.settings.node.default_replication_factor)
    }

    fn setting_records(&self, source: &SourceTopic, settings: &MirrorSettings) -> Result<Vec<Record>, String> {
        let old = self.image().topic_configs(&source.name).cloned().unwrap_or_default();
        let check = |new: &BTreeMap<String, String>| self.controller.check_topic_configs(&source.name, new, Some(&old));
        let mut new = old.clone();
        new.retain(|key, _| !settings.copied_settings.contains(key));
        let copied = source.settings.clone().into_iter().filter(|(key, _)| settings.copied_settings.contains(key));
        let (effective, others): (Vec<_>, Vec<_>) = copied.partition(|(key, _)| EFFECTIVE_SETTINGS.contains(&&**key));
        new.extend(effective);
        check(&new).map_err(|error| format!("this cluster refuses its settings: {}", reason(error)))?;
        // An old source allows values that Kafka 4 refuses, such as tiny segments. Those settings keep this cluster's defaults.
        for (key, value) in others {
            new.insert(key.clone(), value);
            if check(&new).is_err() {
                new.remove(&key);
            }
        }
        let resource = ConfigResource::topic(&source.name);
        let changed = BTreeSet::from_iter(old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)));
        Ok(changed.into_iter().map(|key| config_record(&resource, key, new.get(key).map(String::as_str))).collect())
    }

    /// The grants on an old source's topics become the mirror's, so that a revocation on the new source reaches them. A grant that also
    /// applies to a topic of this cluster's own stays local.
    pub fn adopt_grants(&mut self, settings: &MirrorSettings) {
        let image = self.image();
        let is_of_copies = |acl| topics_under(acl, image).map(|id| self.copy(id).is_some()).min() == Some(true);
        let grants = image.acls.iter().filter(|(id, acl)| {
            acl.permission == Permission::Allow as i8
                && !image.mirrors.acls.get(id).is_some_and(|owner| image.mirrors.is_running(owner))
        });
        let grants = grants.filter(|(_, acl)| !settings.is_partial() || names_one_topic(acl));
        let adopted = grants.filter(|(_, acl)| settings.acls.contains(&acl.resource_name) && is_of_copies(acl));
        for id in Vec::from_iter(adopted.map(|(id, _)| id)) {
            self.write(vec![acl_record(id, Some(self.mirror))]);
        }
    }

    /// A stopped or deleted mirror of the same source has left its grants behind. This mirror takes over those that it selects, unless they
    /// apply only to this cluster's own topics.
    fn inherit_grants(&mut self, settings: &MirrorSettings) {
        let (image, mirrors) = (self.image(), &self.image().mirrors);
        let is_orphan = |id| {
            mirrors.source_of_acl(id) == Some(&settings.source_cluster_id) && !mirrors.is_running(&mirrors.acls[&id])
        };
        let grants = image.acls.iter().filter(|(id, acl)| acl.permission == Permission::Allow as i8 && is_orphan(*id));
        let inherited = grants
            .filter(|(_, acl)| !settings.is_partial() && settings.selects_acl(acl) && !has_only_own_topics(acl, image));
        for id in Vec::from_iter(inherited.map(|(id, _)| id)) {
            self.write(vec![acl_record(id, Some(self.mirror))]);
        }
    }

    /// It removes only ACLs that this mirror owns. It copies none if one is invalid here, because that may be a denial.
    pub fn sync_acls(
        &mut self,
        SourceAcls { acls, stale_copies }: &SourceAcls,
        settings: &MirrorSettings,
    ) -> Result<(), String> {
        let convert = |acl: &Acl| {
            let creation = AclCreation {
                resource_type: acl.resource_type,
                resource_name: own(&acl.resource_name),
                resource_pattern_type: acl.pattern_type,
                principal: own(&acl.principal),
                host: own(acl.host.as_str()),
                operation: acl.operation,
                permission_type: acl.permission,
                ..Default::default()
            };
            acl_of(&creation, self.image().metadata_version()).map_err(reason)
        };
        let wanted: BTreeSet<Acl> =
            acls.iter().filter(|acl| settings.selects_acl(acl)).map(convert).collect::<Result<_, _>>()?;
        self.inherit_grants(settings);
        let image = self.image();
        let is_ours = |id| image.mirrors.acls.get(&id).is_some_and(|owner| owner == self.mirror);
        let is_denial = |acl: &Acl| acl.permission == Permission::Deny as i8;
        let stale_copies = BTreeSet::from_iter(stale_copies);
        let is_current = |id| is_copy(id, image) && !stale_copies.contains(&id);
        // A topic that has left its source keeps its ACLs when the source's are cleaned up. A stale copy still follows revocations.
        let is_needed = |acl: &Acl| match is_denial(acl) {
            true => !topics_under(acl, image).all(is_current),
            false => names_one_topic(acl) && has_only_own_topics(acl, image),
        };
        // If the mirrors of both directions added ACLs, none could be removed.
        let is_local = |acl: &Acl| {
            settings.is_partial() || !is_denial(acl) && topics_under(acl, image).map(is_current).max() == Some(false)
        };
        let outdated = image.acls.iter().filter(|(id, acl)| is_ours(*id) && !wanted.contains(*acl) && !is_needed(acl));
        let outdated = BTreeSet::from_iter(outdated.map(|(id, acl)| (is_denial(acl), id)));
        let mut missing =
            Vec::from_iter(wanted.iter().filter(|acl| !image.acls.index().contains(acl) && !is_local(acl)));
        // Denials come first and go last, so that a partial command grants nothing that the source denies.
        missing.sort_by_key(|acl| !is_denial(acl));
        for acl in missing {
            let id = self.controller.random_uuid();
            self.write(vec![acl_record(id, Some(self.mirror)), MetadataRecord::AccessControlEntry(record_of(id, acl))]);
        }
        for (_, id) in outdated {
            let removal = RemoveAccessControlEntryRecord { id, ..Default::default() };
            self.write(vec![MetadataRecord::RemoveAccessControlEntry(removal), acl_record(id, None)]);
        }
        Ok(())
    }
}
