//! DescribeClientQuotas (KIP-546).

use protocol::messages::DescribeClientQuotasRequest;

use super::{Call, Handled};

pub(crate) fn handle(call: &Call<'_>, body: &[u8]) -> Handled {
    let request: DescribeClientQuotasRequest<'_> = call.decode(body)?;
    let response = call.world.image.describe_client_quotas(&request);
    Ok(call.respond(&response))
}
