//! Decides whether a peer's certificate is trusted. Connections and the configuration checks use the same [`Verifier`].

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};

use crate::certificate::parse;
use crate::chain::{self, Anchor, PathBuilder, Purpose, Rejection, describe};
use crate::extensions::check_anchor;
use crate::general_name::is_well_formed;
use crate::hostname::{self, Wildcards};
use crate::name::CanonicalName;
use crate::signatures::{self, LEGACY_RSA_BITS_MIN, RSA_BITS_MIN};

#[derive(Debug)]
pub struct Verifier {
    anchors: Vec<Anchor>,
    /// A server names these when it asks for a client's certificate.
    subjects: Vec<DistinguishedName>,
    wildcards: Wildcards,
    allows_legacy: bool,
}

impl Verifier {
    pub fn new(trusted: &[CertificateDer<'static>], wildcards: Wildcards, allows_legacy: bool) -> Verifier {
        let mut verifier = Verifier { anchors: Vec::new(), subjects: Vec::new(), wildcards, allows_legacy };
        for der in trusted {
            let Some(certificate) = parse(der) else { continue };
            verifier.anchors.push(Anchor { der: der.to_vec(), subject: CanonicalName::new(certificate.subject()) });
            verifier.subjects.push(certificate.subject().as_raw().to_vec().into());
        }
        verifier
    }

    /// Verifies a peer's certificate, and that it is valid for `host` if one is given.
    pub fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        host: Option<&str>,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let leaf = chain::read(certificate)?;
        // DIFFERS: Java accepts a peer whose own RSA key has 1024 bits or more. Zwirn requires 2048.
        if let Some(bits) = signatures::short_rsa_bits(leaf.public_key()) {
            let what = format!("has an RSA key of {bits} bits, and a peer's own key needs {RSA_BITS_MIN}");
            return Err(Rejection::Unsupported(describe(&leaf, &what)));
        }
        // Java trusts a certificate in the trust store without further checks. Many clusters have only a self-signed
        // certificate for each node.
        let is_pinned = self.anchors.iter().any(|anchor| anchor.der == certificate.as_ref());
        if !is_pinned {
            let (anchors, allows_legacy) = (&self.anchors, self.allows_legacy);
            let builder = PathBuilder { anchors, purpose, now: now.as_secs() as i64, allows_legacy };
            builder.verify(&leaf, &intermediates.iter().map(AsRef::as_ref).collect::<Vec<_>>())?;
        }
        if host.is_some() && !hostname::alternative_names(&leaf).iter().all(is_well_formed) {
            return Err(Rejection::WrongHost(describe(&leaf, "has a malformed alternative name")));
        }
        match host.filter(|host| !hostname::is_valid_for(&leaf, host, self.wildcards)) {
            None => Ok(()),
            Some(host) => {
                let what = format!(
                    "is valid for {}, not for {host}; connect to one of its names, or add this name to it \
                     (ssl.endpoint.identification.algorithm)",
                    hostname::describe(&leaf)
                );
                Err(Rejection::WrongHost(describe(&leaf, &what)))
            }
        }
    }

    /// Explains, for each authority in the trust store, why the certificates that it signs cannot be accepted. The item
    /// is `None` for a usable one.
    pub fn unusable_authorities(&self) -> impl Iterator<Item = Option<Rejection>> {
        self.anchors.iter().filter_map(|anchor| parse(&anchor.der)).map(|anchor| {
            match signatures::short_rsa_bits(anchor.public_key()) {
                Some(LEGACY_RSA_BITS_MIN..) if self.allows_legacy && check_anchor(&anchor).is_ok() => None,
                Some(bits) => {
                    let why = describe(&anchor, &format!("in the trust store has an RSA key of {bits} bits"));
                    let is_legacy = bits >= LEGACY_RSA_BITS_MIN && check_anchor(&anchor).is_ok();
                    Some(if is_legacy { Rejection::Legacy(why) } else { Rejection::Unsupported(why) })
                }
                None if signatures::is_known_key(anchor.public_key()) => None,
                None => {
                    let what = "in the trust store has a key that is not RSA, P-256, P-384, P-521 or Ed25519";
                    Some(Rejection::Unsupported(describe(&anchor, what)))
                }
            }
        })
    }
}

/// The peer gets the alert certificate_unknown, as it does from Java, and `Session` reports the reason.
fn to_error(rejection: Rejection) -> Error {
    CertificateError::Other(OtherError(Arc::new(rejection))).into()
}

fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    is_tls_13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(certificate).ok_or(CertificateError::BadEncoding)?;
    match signatures::verify_handshake(certificate.public_key(), signed.scheme, is_tls_13, message, signed.signature())
    {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// The methods that rustls' two verifier traits have in common.
macro_rules! handshake_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_handshake(message, certificate, signed, false)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_handshake(message, certificate, signed, true)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            signatures::handshake_schemes()
        }
    };
}

#[derive(Clone, Debug)]
pub struct ServerVerifier {
    pub verifier: Arc<Verifier>,
    /// `ssl.endpoint.identification.algorithm` is not empty.
    pub checks_names: bool,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let host = self.checks_names.then(|| server.to_str());
        self.verifier.verify(certificate, intermediates, Purpose::Server, host.as_deref(), now).map_err(to_error)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}

#[derive(Debug)]
pub struct ClientVerifier {
    pub verifier: Verifier,
    /// `ssl.client.auth=required`: a client without a certificate is rejected.
    pub is_required: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.verifier.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verifier.verify(certificate, intermediates, Purpose::Client, None, now).map_err(to_error)?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signature_methods!();
}
