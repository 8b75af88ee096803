//! UpdateFeatures (`FeatureControlManager`): a level is finalized only if every broker and controller supports it.

use protocol::NodeId;
use protocol::enums::upgrade_type::{SAFE_DOWNGRADE, UNSAFE_DOWNGRADE, UPGRADE};
use protocol::error::ErrorCode;
use protocol::messages::*;

use super::activation::config_record;
use super::configs::repeated;
use super::{ApiError, Controller, ControllerResult, MIN_INSYNC_REPLICAS, Record, own, refused};
use crate::features::{self, ELR_VERSION, KRAFT_VERSION, METADATA_VERSION, MetadataVersion};
use crate::image::ConfigResource;

/// The direction in which a request may change a level (`FeatureUpdate.UpgradeType`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UpgradeType {
    Upgrade,
    SafeDowngrade,
    UnsafeDowngrade,
}

/// Raises kraft.version in the quorum's control records. If the second argument is true, it only validates the change.
pub type RaiseKraftVersion<'a> = &'a mut dyn FnMut(i16, bool) -> Result<(), (ErrorCode, Option<String>)>;

impl Controller {
    /// `raise` calls into the quorum, because only the quorum writes kraft.version records.
    pub fn update_features(
        &mut self,
        request: &UpdateFeaturesRequest<'_>,
        raise: RaiseKraftVersion<'_>,
    ) -> ControllerResult<UpdateFeaturesResponse<'static>> {
        // DIFFERS: Kafka applies the last update of a feature that a request names twice. Zwirn refuses the request.
        if !repeated(request.feature_updates.iter().map(|update| &*update.feature).collect()).is_empty() {
            return all_failed(ApiError::new(ErrorCode::InvalidRequest, "the request names a feature twice"));
        }
        let mut records = Vec::new();
        let mut kraft_version = None;
        let mut raise =
            |level, validate_only| raise(level, validate_only).map_err(|(error, message)| ApiError { error, message });
        for update in &request.feature_updates {
            if let Err(error) = self.update_feature(update, request, &mut records) {
                return all_failed(error);
            }
            if update.feature == KRAFT_VERSION && update.max_version_level > self.settings.kraft_version {
                // DIFFERS: Kafka raises kraft.version immediately and keeps it even if a later feature in the same
                // request is rejected. Zwirn validates the whole request first.
                if let Err(error) = raise(update.max_version_level, true) {
                    return all_failed(error);
                }
                kraft_version = Some(update.max_version_level);
            }
        }
        let result = |update: &update_features_request::FeatureUpdateKey<'_>| {
            let feature = own(&update.feature);
            // Kafka sends the name of the error code here.
            let error_message = Some("NONE".into());
            update_features_response::UpdatableFeatureResult { feature, error_message, ..Default::default() }
        };
        // Version 2 has no results field, so the encoder drops these.
        let results = request.feature_updates.iter().map(result).collect();
        let response = UpdateFeaturesResponse { error_message: None, results, ..Default::default() };
        if request.validate_only {
            return refused(response);
        }
        if let Some(level) = kraft_version {
            if let Err(error) = raise(level, false) {
                return all_failed(error);
            }
            // The NoOp record delays the response until the quorum's record before it is committed.
            records.push(MetadataRecord::NoOp(NoOpRecord::default()));
        }
        let enables_elr =
            |u: &update_features_request::FeatureUpdateKey<'_>| u.feature == ELR_VERSION && u.max_version_level > 0;
        if request.feature_updates.iter().any(enables_elr) {
            let mut before = self.elr_safety_records();
            before.append(&mut records);
            records = before;
        }
        ControllerResult { records: self.emit(records), response }
    }

    fn update_feature(
        &self,
        update: &update_features_request::FeatureUpdateKey<'_>,
        request: &UpdateFeaturesRequest<'_>,
        records: &mut Vec<Record>,
    ) -> Result<(), ApiError> {
        let name = update.feature.as_ref();
        let level = update.max_version_level;
        let invalid = |why: String| {
            let why = format!("Invalid update version {level} for feature {name}. {why}");
            Err(ApiError::new(ErrorCode::InvalidUpdateVersion, why))
        };
        let upgrade_type = match update.upgrade_type {
            // Only version 0 has `allow_downgrade`. There `upgrade_type` has its default.
            UPGRADE if update.allow_downgrade => UpgradeType::SafeDowngrade,
            UPGRADE => UpgradeType::Upgrade,
            SAFE_DOWNGRADE => UpgradeType::SafeDowngrade,
            UNSAFE_DOWNGRADE => UpgradeType::UnsafeDowngrade,
            _ => return invalid("The controller does not support the given upgrade type.".to_owned()),
        };
        let current = match name {
            KRAFT_VERSION => self.settings.kraft_version,
            METADATA_VERSION => self.image.metadata_version().0,
            _ => self.image.features.get(name).copied().unwrap_or(0),
        };
        if level < 0 {
            return invalid("A feature version cannot be less than 0.".to_owned());
        }
        if let Some(why) = self.reason_not_supported(name, level) {
            return invalid(why);
        }
        if level < current && upgrade_type == UpgradeType::Upgrade {
            return invalid(
                "Can't downgrade the version of this feature without setting the upgrade type to either safe or \
                 unsafe downgrade."
                    .to_owned(),
            );
        }
        if level > current && upgrade_type != UpgradeType::Upgrade {
            return invalid("Can't downgrade to a newer version.".to_owned());
        }
        match name {
            METADATA_VERSION => check_metadata_downgrade(current, level, upgrade_type)?,
            KRAFT_VERSION if level < current => {
                return invalid("Can't downgrade the version of this feature.".to_owned());
            }
            // The quorum writes this feature's records.
            KRAFT_VERSION => return Ok(()),
            _ if features::find(name).is_none() => return invalid(format!("Feature {name} not found.")),
            _ => self.check_dependencies(name, level, request)?,
        }
        let record = FeatureLevelRecord { name: own(name), feature_level: level, ..Default::default() };
        records.push(MetadataRecord::FeatureLevel(record));
        Ok(())
    }

    /// Checks this node, then every broker, then every other controller. Tools print the returned reason.
    fn reason_not_supported(&self, name: &str, level: i16) -> Option<String> {
        let reason = |who: String, (min, max): (i16, i16)| {
            if level >= min && level <= max {
                return None;
            }
            Some(if max == 0 {
                format!("{who} does not support this feature.")
            } else if min == max {
                format!("{who} only supports versions {min}")
            } else {
                format!("{who} only supports versions {min}-{max}")
            })
        };
        let range_of = |supported: &[(String, i16, i16)]| {
            let found = supported.iter().find(|(n, _, _)| n == name);
            found.map_or((0, 0), |(_, min, max)| (*min, *max))
        };
        let node = self.settings.node.node_id;
        let local = features::find(name).map_or((0, 0), |f| (f.min, f.max));
        let local_reason = reason(format!("Local controller {node}"), local);
        let brokers =
            || self.image.brokers.values().find_map(|b| reason(format!("Broker {}", b.id), range_of(&b.features)));
        let others = || {
            let others = self.image.controllers.values().filter(|c| c.id != node);
            others.into_iter().find_map(|c| reason(format!("Controller {}", c.id), range_of(&c.features)))
        };
        local_reason.or_else(brokers).or_else(|| {
            if !self.image.metadata_version().has_controller_registration() {
                return None;
            }
            let unknown = |id: &&NodeId| **id != node && !self.image.controllers.contains_key(id);
            others().or_else(|| {
                let unregistered = self.settings.voters.iter().find(unknown)?;
                Some(format!("controller {unregistered} has not registered, and may not support this feature"))
            })
        })
    }

    fn check_dependencies(&self, name: &str, level: i16, request: &UpdateFeaturesRequest<'_>) -> Result<(), ApiError> {
        const ELR_NEEDS: MetadataVersion = MetadataVersion(23);
        let requested = request.feature_updates.iter().find(|u| u.feature == METADATA_VERSION);
        let metadata_version = requested.map_or(self.image.metadata_version().0, |u| u.max_version_level);
        if name == ELR_VERSION && level > 0 && metadata_version < ELR_NEEDS.0 {
            let why = format!(
                "Invalid update version {level} for feature {name}. {name} could not be set to {level} because it \
                 depends on metadata.version level {}",
                ELR_NEEDS.0
            );
            return Err(ApiError::new(ErrorCode::InvalidUpdateVersion, why));
        }
        Ok(())
    }

    /// KIP-966: with ELR, min.insync.replicas must be a cluster default and must not be set for individual brokers.
    fn elr_safety_records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        let cluster = ConfigResource::all_brokers();
        if self.image.config(&cluster, MIN_INSYNC_REPLICAS).is_none() {
            let value = self.settings.node.min_insync_replicas.to_string();
            records.push(config_record(&cluster, MIN_INSYNC_REPLICAS, Some(&value)));
        }
        let single = self.image.configs.iter().filter(|(resource, entries)| {
            let is_broker = resource.kind == ConfigResource::BROKER && !resource.name.is_empty();
            is_broker && entries.contains_key(MIN_INSYNC_REPLICAS)
        });
        records.extend(single.map(|(resource, _)| config_record(resource, MIN_INSYNC_REPLICAS, None)));
        records
    }
}

/// One failed feature fails the whole request. Tools print the message.
fn all_failed(error: ApiError) -> ControllerResult<UpdateFeaturesResponse<'static>> {
    let why = format!(
        "The update failed for all features since the following feature had an error: {}",
        error.message.as_deref().unwrap_or(error.error.name())
    );
    refused(UpdateFeaturesResponse { error_code: error.code(), error_message: Some(why.into()), ..Default::default() })
}

/// The levels of metadata.version that added or changed records. A downgrade below one of them would lose metadata.
const METADATA_CHANGED: &[i16] = &[7, 8, 11, 13, 14, 15, 17, 23, 30, 32, 33];

fn check_metadata_downgrade(current: i16, level: i16, upgrade_type: UpgradeType) -> Result<(), ApiError> {
    if METADATA_CHANGED.iter().any(|changed| level < *changed && *changed <= current) {
        // Tools print the reason.
        let reason = match upgrade_type {
            UpgradeType::UnsafeDowngrade => "Unsafe metadata downgrade is not supported in this version.",
            _ => "Refusing to perform the requested downgrade because it might delete metadata information.",
        };
        let why = format!("Unsupported metadata.version downgrade from {current} to {level}. {reason}");
        return Err(ApiError::new(ErrorCode::InvalidUpdateVersion, why));
    }
    Ok(())
}
