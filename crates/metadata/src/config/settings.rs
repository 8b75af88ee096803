//! The settings that need no further processing, each parsed into a typed field.

use super::validate::{list, parse_double};

/// Generates the broker key table from its rows, and `Settings` from the rows that name a field.
macro_rules! table {
    ($($key:expr $(=> $field:ident: $type:ty)?,)*) => {
        pub(super) static BROKER_KEYS: &[ConfigKey] = &[$($key),*];

        /// Reached through `NodeConfig`, which derefs to it.
        #[derive(Clone, Debug)]
        pub struct Settings {
            $($(pub $field: $type,)?)*
        }

        impl Settings {
            /// Every value in `file` has been validated.
            pub(super) fn read(file: &BTreeMap<&str, &str>) -> Settings {
                let text = |key: ConfigKey| file.get(key.name).copied().map(str::trim).or(key.default_value());
                Settings { $($($field: <$type>::read(text($key)),)?)* }
            }
        }

        /// Keys, and the fields behind them.
        #[cfg(test)]
        pub(super) static FIELDS: &[(ConfigKey, &str)] = &[$($(($key, stringify!($field)),)?)*];
    };
}
pub(super) use table;

/// Parses a validated value. `text` is `None` for an unset key without a default.
pub(super) trait Setting {
    fn read(text: Option<&str>) -> Self;
}

macro_rules! numbers {
    ($($type:ty),*) => {
        $(impl Setting for $type {
            fn read(text: Option<&str>) -> $type {
                text.and_then(|text| text.parse().ok()).expect("checked before, and no default is out of range")
            }
        })*
    };
}
numbers!(i16, i32, i64);

impl Setting for bool {
    fn read(text: Option<&str>) -> bool {
        text.is_some_and(|text| text.eq_ignore_ascii_case("true"))
    }
}

impl Setting for f64 {
    fn read(text: Option<&str>) -> f64 {
        text.and_then(parse_double).expect("checked before, and every default is a number")
    }
}

impl Setting for String {
    fn read(text: Option<&str>) -> String {
        text.unwrap_or_default().to_owned()
    }
}

impl Setting for Vec<String> {
    fn read(text: Option<&str>) -> Vec<String> {
        list(text.unwrap_or_default()).into_iter().map(str::to_owned).collect()
    }
}

impl<T: Setting> Setting for Option<T> {
    fn read(text: Option<&str>) -> Option<T> {
        text.map(|text| T::read(Some(text)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::Settings;
    use super::super::broker_keys::FIELDS;
    use super::super::keys::Effect;

    #[test]
    fn a_field_has_its_keys_name_and_a_key_with_a_field_an_effect() {
        for (key, field) in FIELDS {
            assert_eq!(key.name, field.replace('_', "."));
            assert_ne!(key.effect, Effect::Nowhere, "{field}");
        }
        let defaults = Settings::read(&BTreeMap::new());
        assert_eq!(defaults.broker_session_timeout_ms, 9000);
        assert_eq!(defaults.group_consumer_assignors, ["uniform", "range"]);
        assert_eq!(defaults.broker_rack, None);
    }
}
