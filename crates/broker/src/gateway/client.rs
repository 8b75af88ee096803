//! A client's identity, as a broker sends it to the controller.

use std::net::IpAddr;
use std::sync::Arc;

use protocol::codec::{Decode, Message};
use protocol::messages::{DefaultPrincipalData, EnvelopeRequest};
use protocol::wire::{Reader, Writer};
use security::Principal;

/// The client whose request a broker forwards to the controller (KIP-590).
#[derive(Clone)]
pub(crate) struct Client {
    pub peer: IpAddr,
    pub principal: Arc<Principal>,
}

impl Client {
    /// Wraps the header and body of a request of this client.
    pub fn envelope(&self, request: Vec<u8>) -> EnvelopeRequest<'static> {
        EnvelopeRequest {
            request_data: request.into(),
            request_principal: Some(self.serialized_principal().into()),
            client_host_address: self.address().into(),
            ..Default::default()
        }
    }

    /// Serializes the principal as `DefaultKafkaPrincipalBuilder` does: the version, then the message.
    pub fn serialized_principal(&self) -> Vec<u8> {
        let Principal { kind, name, by_token } = &*self.principal;
        let principal = DefaultPrincipalData {
            type_: kind.as_str().into(),
            name: name.as_str().into(),
            token_authenticated: *by_token,
            ..Default::default()
        };
        let mut writer = Writer::new();
        writer.i16(0);
        principal.encode(&mut writer, 0);
        writer.finish_inline().expect("a small message fits its fields")
    }

    pub fn address(&self) -> Vec<u8> {
        match self.peer {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        }
    }

    /// Returns `None` if the envelope's principal or address is missing or malformed.
    pub fn read(envelope: &EnvelopeRequest<'_>) -> Option<Client> {
        let mut reader = Reader::new(envelope.request_principal.as_deref()?);
        let version = reader.i16().ok()?;
        let data = DefaultPrincipalData::decode(&mut reader, version).ok()?;
        let (kind, name) = (data.type_.into_owned(), data.name.into_owned());
        let principal = Arc::new(Principal { kind, name, by_token: data.token_authenticated });
        let address: &[u8] = &envelope.client_host_address;
        let peer = match address.len() {
            4 => IpAddr::from(<[u8; 4]>::try_from(address).ok()?),
            _ => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
        };
        Some(Client { peer, principal })
    }
}
