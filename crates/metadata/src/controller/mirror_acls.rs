//! Brings a mirror's ACLs in line with the source's, by the rules of docs/mirroring.md.

use std::collections::BTreeSet;

use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::{MetadataRecord, RemoveAccessControlEntryRecord};
use protocol::wire::Uuid;
use security::acl::{Acl, PatternType, Permission, ResourceType, WILDCARD};

use super::acls::acl_of;
use super::mirror_sync::reason;
use super::mirrors::MirrorChange;
use super::own;
use crate::acls::record_of;
use crate::image::MetadataImage;
use crate::mirror::{MirrorSettings, SourceAcls, TopicState, acl_record, try_filter};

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
    /// Returns the grants on topics that the mirror selects and no running mirror owns.
    pub fn adoptable_grants(&self, settings: &MirrorSettings) -> Result<Vec<(Uuid, Acl)>, String> {
        let image = self.image();
        let grants = image.acls.iter().filter(|(id, acl)| {
            acl.permission == Permission::Allow as i8
                && !image.mirrors.acls.get(id).is_some_and(|owner| image.mirrors.is_running(owner))
                && (!settings.is_partial() || names_one_topic(acl))
                && topics_under(acl, image).next().is_some()
        });
        let selected = try_filter(grants, |(_, acl)| settings.acls.contains(&acl.resource_name))?;
        Ok(selected.into_iter().map(|(id, acl)| (id, acl.clone())).collect())
    }

    /// The grants on an old source's topics become the mirror's, so that a revocation on the new source reaches them. A grant that also
    /// applies to a topic of this cluster's own stays local.
    pub fn adopt_grants(&mut self, grants: Vec<(Uuid, Acl)>) {
        for (id, acl) in grants {
            if topics_under(&acl, self.image()).all(|topic| self.copy(topic).is_some()) {
                self.write(vec![acl_record(id, Some(self.mirror))]);
            }
        }
    }

    /// A stopped or deleted mirror of the same source has left its grants behind. This mirror takes over those that it selects, unless they
    /// apply only to this cluster's own topics.
    fn inherit_grants(&mut self, settings: &MirrorSettings) -> Result<(), String> {
        let (image, mirrors) = (self.image(), &self.image().mirrors);
        let is_orphan = |id| {
            mirrors.source_of_acl(id) == Some(&settings.source_cluster_id) && !mirrors.is_running(&mirrors.acls[&id])
        };
        let grants = image.acls.iter().filter(|(id, acl)| acl.permission == Permission::Allow as i8 && is_orphan(*id));
        let inherited = try_filter(grants, |(_, acl)| {
            Ok(!settings.is_partial() && settings.selects_acl(acl)? && !has_only_own_topics(acl, image))
        })?;
        for id in Vec::from_iter(inherited.into_iter().map(|(id, _)| id)) {
            self.write(vec![acl_record(id, Some(self.mirror))]);
        }
        Ok(())
    }

    /// It removes only ACLs that this mirror owns. It copies none if one is invalid here, because that may be a denial.
    pub fn sync_acls(
        &mut self,
        SourceAcls { acls, stale_copies, is_open_by_default }: &SourceAcls,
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
            try_filter(acls, |acl| settings.selects_acl(acl))?.into_iter().map(convert).collect::<Result<_, _>>()?;
        self.inherit_grants(settings)?;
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
        let (mut outdated, kept): (Vec<_>, Vec<_>) =
            image.acls.iter().partition(|(id, acl)| is_ours(*id) && !wanted.contains(*acl) && !is_needed(acl));
        // If a topic without ACLs is open to all, only a copy that gets all grants may lose its last one. A stale copy gets its first ones.
        let kept = kept.iter().take_while(|_| *is_open_by_default);
        let mut closed = BTreeSet::from_iter(kept.flat_map(|(_, acl)| topics_under(acl, image)));
        let may_open = |id| is_current(id) && !settings.is_partial();
        outdated.retain(|(_, acl)| {
            !is_open_by_default
                || topics_under(acl, image).filter(|id| !may_open(*id) && closed.insert(*id)).count() == 0
        });
        let takes_grants = |id| is_current(id) || *is_open_by_default && is_copy(id, image) && !closed.contains(&id);
        // If the mirrors of both directions added ACLs, none could be removed.
        let is_local = |acl: &Acl| {
            settings.is_partial() || !is_denial(acl) && topics_under(acl, image).map(takes_grants).max() == Some(false)
        };
        let mut missing =
            Vec::from_iter(wanted.iter().filter(|acl| !image.acls.index().contains(acl) && !is_local(acl)));
        let outdated = BTreeSet::from_iter(outdated.into_iter().map(|(id, acl)| (is_denial(acl), id)));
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
