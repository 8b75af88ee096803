//! The filters of DescribeAcls and DeleteAcls.

use super::{Acl, PatternType, WILDCARD};

/// Matches any value of a field.
pub const ANY: i8 = 1;
/// As a pattern type, it matches every pattern that covers the name.
pub const MATCH: i8 = 2;

/// `None` and [`ANY`] match any value.
#[derive(Clone, Copy, Debug)]
pub struct AclFilter<'a> {
    pub resource_type: i8,
    pub resource_name: Option<&'a str>,
    pub pattern_type: i8,
    pub principal: Option<&'a str>,
    pub host: Option<&'a str>,
    pub operation: i8,
    pub permission: i8,
}

impl<'a> AclFilter<'a> {
    pub const ALL: AclFilter<'static> = AclFilter {
        resource_type: ANY,
        resource_name: None,
        pattern_type: ANY,
        principal: None,
        host: None,
        operation: ANY,
        permission: ANY,
    };

    /// Keeps the filter's resources, and takes the principal, host, operation and permission from `acl`.
    pub fn saying(self, acl: &'a Acl) -> AclFilter<'a> {
        let (principal, host) = (Some(acl.principal.as_str()), Some(acl.host.as_str()));
        AclFilter { principal, host, operation: acl.operation, permission: acl.permission, ..self }
    }

    pub fn matches(&self, acl: &Acl) -> bool {
        let code = |wanted: i8, is: i8| wanted == ANY || wanted == is;
        let text = |wanted: Option<&str>, is: &str| wanted.is_none_or(|wanted| wanted == is);
        code(self.resource_type, acl.resource_type)
            && code(self.operation, acl.operation)
            && code(self.permission, acl.permission)
            && text(self.principal, &acl.principal)
            && text(self.host, acl.host.as_str())
            && self.matches_pattern(acl)
    }

    fn matches_pattern(&self, acl: &Acl) -> bool {
        const PREFIXED: i8 = PatternType::Prefixed as i8;
        let is = acl.resource_name.as_str();
        let Some(name) = self.resource_name else {
            return matches!(self.pattern_type, ANY | MATCH) || self.pattern_type == acl.pattern_type;
        };
        match (self.pattern_type, acl.pattern_type) {
            (MATCH, PREFIXED) => name.starts_with(is),
            (MATCH, _) => name == is || is == WILDCARD,
            (wanted, of_acl) => (wanted == ANY || wanted == of_acl) && name == is,
        }
    }
}
