//! The limits on new settings. Stored settings stay valid, and can always be deleted.
//!
//! DIFFERS: Kafka accepts values with any padding, and settings for any number of groups. Zwirn limits both; see docs/limits.md.

use std::collections::BTreeMap;

use protocol::enums::config_resource_type::{BROKER, GROUP, TOPIC};
use protocol::error::ErrorCode;

use super::ApiError;
use crate::config::validate_broker_config;
use crate::image::{ConfigResource, MetadataImage};

/// Nodes parse the values of topics and groups often, some of them for each partition.
const VALUE_BYTES_MAX: usize = 256;
/// An existing value may always grow to this length.
const NUMBER_BYTES: usize = 20;
/// The coordinator creates no group with a longer id.
const GROUP_ID_BYTES_MAX: usize = 1_024;
/// Each metadata snapshot pauses the node while it encodes them.
const GROUP_CONFIG_BYTES_MAX: usize = 16 << 20;

type Configs = BTreeMap<String, String>;

pub(super) fn check_new_values(kind: i8, after: &Configs, before: Option<&Configs>) -> Result<(), ApiError> {
    let invalid = |why| Err(ApiError::new(ErrorCode::InvalidConfig, why));
    for (key, value) in after.iter().filter(|(key, value)| before.and_then(|old| old.get(*key)) != Some(value)) {
        if matches!(kind, TOPIC | GROUP) && value.len() > VALUE_BYTES_MAX && !key.ends_with(".throttled.replicas") {
            return invalid(format!("the value of {key} is longer than {VALUE_BYTES_MAX} bytes"));
        }
        // Java trims other characters than Rust, so Apache Kafka may not start with such a value. A password may have any character.
        let is_space = |c: char| c.is_whitespace() != (c <= ' ');
        if let Some(space) = value.chars().find(|c| is_space(*c))
            && (kind != BROKER || validate_broker_config(key, &value.replace(is_space, "?")).is_err())
        {
            return invalid(format!("the value of {key} contains the invisible character U+{:04X}", u32::from(space)));
        }
    }
    Ok(())
}

pub(super) fn check_group_growth(
    group: &ConfigResource,
    after: &Configs,
    image: &MetadataImage,
) -> Result<(), ApiError> {
    if after
        .iter()
        .all(|(key, new)| image.config(group, key).is_some_and(|old| new.len() <= old.len().max(NUMBER_BYTES)))
    {
        Ok(())
    } else if group.name.len() > GROUP_ID_BYTES_MAX {
        Err(ApiError::new(
            ErrorCode::InvalidRequest,
            format!("the group's id is longer than {GROUP_ID_BYTES_MAX} bytes"),
        ))
    } else if image.group_config_bytes >= GROUP_CONFIG_BYTES_MAX {
        let mib = GROUP_CONFIG_BYTES_MAX >> 20;
        Err(ApiError::new(
            ErrorCode::PolicyViolation,
            format!("the settings of all groups have reached {mib} MiB; delete those of unused groups"),
        ))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::activation::config_record;
    use super::*;

    fn one(key: &str, value: &str) -> Configs {
        [(key.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn only_stored_values_and_free_text_may_have_a_space_that_java_does_not_trim() {
        let keys = [
            (TOPIC, "retention.ms"),
            (GROUP, "share.session.timeout.ms"),
            (BROKER, "log.retention.ms"),
            (BROKER, "listener.name.a.ssl.key.password"),
        ];
        for (kind, key) in keys {
            let odd = one(key, "50000\u{a0}");
            assert_eq!(check_new_values(kind, &odd, None).is_ok(), key.ends_with("password"), "{key}");
            assert!(
                check_new_values(kind, &odd, Some(&odd)).and(check_new_values(kind, &one(key, " 5\t"), None)).is_ok()
            );
        }
    }

    #[test]
    fn groups_get_new_settings_again_once_others_are_deleted() {
        let group = |number: usize| ConfigResource { kind: GROUP, name: format!("{number:1000}") };
        let may_set = |image: &MetadataImage, number| check_group_growth(&group(number), &one("k", "2"), image).is_ok();
        let mut image = MetadataImage::default();
        for (value, has_room) in [(Some("1"), false), (Some("22"), false), (None, true)] {
            for number in 0..17_000 {
                image.apply(&config_record(&group(number), "k", value), &mut Default::default()).unwrap();
            }
            assert_eq!([0, 17_000].map(|number| may_set(&image, number)), [true, has_room]);
        }
        assert_eq!(image.group_config_bytes, 0);
    }
}
