//! The admin client's delegation token calls (KIP-48).

use protocol::error::ErrorCode;
use protocol::messages::create_delegation_token_request::CreatableRenewers;
use protocol::messages::describe_delegation_token_request::DescribeDelegationTokenOwner;
use protocol::messages::{
    CreateDelegationTokenRequest, DescribeDelegationTokenRequest, ExpireDelegationTokenRequest,
    RenewDelegationTokenRequest,
};
use security::{Principal, Secret};

use super::admin::outcome;
use super::{Client, ClientError, Target};

#[derive(Clone, Debug)]
pub struct DelegationToken {
    pub id: String,
    /// The token's password. Anyone who has it can log in with the token.
    pub hmac: Secret<Vec<u8>>,
    pub owner: String,
    pub requester: String,
    pub renewers: Vec<String>,
    pub issued_ms: i64,
    pub expires_ms: i64,
    pub ends_ms: i64,
}

impl Client {
    /// Creates a token for `owner`, or for the caller.
    pub fn create_token(
        &mut self,
        owner: Option<&Principal>,
        renewers: &[Principal],
        lifetime_ms: i64,
    ) -> Result<DelegationToken, ClientError> {
        let build = |version: i16| {
            // Older versions have no owner field, so only its default value can be encoded.
            let has_owner = version >= CreateDelegationTokenRequest::OWNER_PRINCIPAL_TYPE_SINCE;
            let named = |text: fn(&Principal) -> &str| match (owner, has_owner) {
                (Some(owner), _) => Some(text(owner).into()),
                (None, true) => None,
                (None, false) => Some("".into()),
            };
            CreateDelegationTokenRequest {
                owner_principal_type: named(|owner| &owner.kind),
                owner_principal_name: named(|owner| &owner.name),
                renewers: renewers
                    .iter()
                    .map(|renewer| CreatableRenewers {
                        principal_type: renewer.kind.as_str().into(),
                        principal_name: renewer.name.as_str().into(),
                        ..Default::default()
                    })
                    .collect(),
                max_lifetime_ms: lifetime_ms,
                ..Default::default()
            }
        };
        let answer = self
            .call("createDelegationToken", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        Ok(DelegationToken {
            id: response.token_id.to_string(),
            hmac: Secret::new(response.hmac.to_vec()),
            owner: format!("{}:{}", response.principal_type, response.principal_name),
            requester: format!(
                "{}:{}",
                response.token_requester_principal_type, response.token_requester_principal_name
            ),
            renewers: renewers.iter().map(Principal::to_string).collect(),
            issued_ms: response.issue_timestamp_ms,
            expires_ms: response.expiry_timestamp_ms,
            ends_ms: response.max_timestamp_ms,
        })
    }

    /// Returns the new expiry time.
    pub fn renew_token(&mut self, hmac: &[u8], period_ms: i64) -> Result<i64, ClientError> {
        let build = |_: i16| RenewDelegationTokenRequest {
            hmac: hmac.into(),
            renew_period_ms: period_ms,
            ..Default::default()
        };
        let answer =
            self.call("renewDelegationToken", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None).map(|()| response.expiry_timestamp_ms)
    }

    /// Returns the new expiry time. A negative period expires the token immediately.
    pub fn expire_token(&mut self, hmac: &[u8], period_ms: i64) -> Result<i64, ClientError> {
        let build = |_: i16| ExpireDelegationTokenRequest {
            hmac: hmac.into(),
            expiry_time_period_ms: period_ms,
            ..Default::default()
        };
        let answer = self
            .call("expireDelegationToken", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None).map(|()| response.expiry_timestamp_ms)
    }

    /// Describes the tokens of these owners, or all that this client may see if the list is empty.
    ///
    /// DIFFERS: without an owner, `kafka-delegation-tokens --describe` in Kafka sends an empty owner list and shows no
    /// tokens. Zwirn's tool shows all tokens that the caller may see.
    pub fn describe_tokens(&mut self, owners: &[Principal]) -> Result<Vec<DelegationToken>, ClientError> {
        let owner = |owner: &Principal| DescribeDelegationTokenOwner {
            principal_type: owner.kind.clone().into(),
            principal_name: owner.name.clone().into(),
            ..Default::default()
        };
        let build = |_: i16| DescribeDelegationTokenRequest {
            owners: (!owners.is_empty()).then(|| owners.iter().map(owner).collect()),
            ..Default::default()
        };
        let answer = self
            .call("describeDelegationToken", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        let tokens = response.tokens.iter().map(|token| DelegationToken {
            id: token.token_id.to_string(),
            hmac: Secret::new(token.hmac.to_vec()),
            owner: format!("{}:{}", token.principal_type, token.principal_name),
            requester: format!("{}:{}", token.token_requester_principal_type, token.token_requester_principal_name),
            renewers: token.renewers.iter().map(|r| format!("{}:{}", r.principal_type, r.principal_name)).collect(),
            issued_ms: token.issue_timestamp,
            expires_ms: token.expiry_timestamp,
            ends_ms: token.max_timestamp,
        });
        Ok(tokens.collect())
    }
}
