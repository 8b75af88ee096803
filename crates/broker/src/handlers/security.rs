//! Requests about ACLs, which need an authorizer, and about SCRAM credentials.

use protocol::error::ErrorCode;
use protocol::messages::*;

use super::{Call, Handled};

pub(super) const NO_AUTHORIZER: &str = "No Authorizer is configured.";

pub(crate) fn describe_acls(call: &Call<'_>, body: &[u8]) -> Handled {
    if call.world.config.authorizer.is_none() {
        return call.refuse_raw(body, ErrorCode::SecurityDisabled, Some(NO_AUTHORIZER));
    }
    let request: DescribeAclsRequest<'_> = call.decode(body)?;
    let response = call.world.image.acls.describe(&request);
    Ok(call.respond(&response))
}

pub(crate) fn describe_user_scram_credentials(call: &Call<'_>, body: &[u8]) -> Handled {
    let request: DescribeUserScramCredentialsRequest<'_> = call.decode(body)?;
    let response = call.world.image.describe_user_scram_credentials(&request);
    Ok(call.respond(&response))
}
