//! The admin client's SCRAM credential calls (KIP-554). Passwords never leave the client.

use protocol::error::ErrorCode;
use protocol::messages::alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion};
use protocol::messages::describe_user_scram_credentials_request::UserName;
use protocol::messages::{AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest};
use security::scram::Mechanism;

use super::admin::{incomplete, outcome};
use super::{Client, ClientError, Target};
use crate::random::random_bytes;

/// A new credential, before it is salted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    pub mechanism: Mechanism,
    pub iterations: i32,
    pub password: String,
}

/// Pairs of mechanism number and iteration count.
pub type Credentials = Vec<(i8, i32)>;

impl Client {
    /// Describes these users, or all users if the list is empty. Users without credentials are omitted.
    pub fn describe_scram(
        &mut self,
        users: &[String],
    ) -> Result<Vec<(String, Result<Credentials, ClientError>)>, ClientError> {
        let build = |_: i16| DescribeUserScramCredentialsRequest {
            users: Some(
                users.iter().map(|name| UserName { name: name.as_str().into(), ..Default::default() }).collect(),
            )
            .filter(|users: &Vec<_>| !users.is_empty()),
            ..Default::default()
        };
        let answer = self.call("describeUserScramCredentials", Target::Any, build, |response| {
            ErrorCode::from_i16(response.error_code)
        })?;
        let response = answer.get()?;
        outcome(response.error_code, response.error_message.as_deref())?;
        let known = response.results.iter().filter(|user| user.error_code != ErrorCode::ResourceNotFound as i16);
        let described = known.map(|user| {
            let infos = user.credential_infos.iter().map(|info| (info.mechanism, info.iterations)).collect();
            let of_user = outcome(user.error_code, user.error_message.as_deref()).map(|()| infos);
            (user.user.to_string(), of_user)
        });
        Ok(described.collect())
    }

    pub fn alter_scram(&mut self, user: &str, delete: &[Mechanism], set: &[Credential]) -> Result<(), ClientError> {
        let salted: Vec<(&Credential, [u8; 16], Vec<u8>)> = set
            .iter()
            .map(|new| {
                let salt = random_bytes();
                let password = new.mechanism.salted_password(new.password.as_bytes(), &salt, new.iterations);
                (new, salt, password)
            })
            .collect();
        let build = |_: i16| AlterUserScramCredentialsRequest {
            deletions: delete
                .iter()
                .map(|mechanism| ScramCredentialDeletion {
                    name: user.into(),
                    mechanism: *mechanism as i8,
                    ..Default::default()
                })
                .collect(),
            upsertions: salted
                .iter()
                .map(|(new, salt, password)| ScramCredentialUpsertion {
                    name: user.into(),
                    mechanism: new.mechanism as i8,
                    iterations: new.iterations,
                    salt: salt.to_vec().into(),
                    salted_password: password.clone().into(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let answer = self.call("alterUserScramCredentials", Target::Any, build, |response| {
            response.results.first().map_or(ErrorCode::None, |result| ErrorCode::from_i16(result.error_code))
        })?;
        let response = answer.get()?;
        let result = response.results.first().ok_or_else(|| incomplete("AlterUserScramCredentials"))?;
        outcome(result.error_code, result.error_message.as_deref())
    }
}
