//! Aborts the multipart uploads that a dead broker has left in S3 or Google Cloud Storage. Their parts cost money, and no listing
//! of objects shows them. Azure discards such blocks by itself after a week.
//!
//! The broker deletes the objects of every copy that it has not finished, so a deletion is the moment to look for uploads.

use std::sync::Arc;

use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody};
use object_store::gcp::GcpCredential;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use ureq::http::header::AUTHORIZATION;

use crate::credentials::Provider;
use crate::errors::unescape;
use crate::http::encode;

pub enum Authorization {
    Aws { credentials: Provider<AwsCredential>, region: String },
    Google(Provider<GcpCredential>),
    Anonymous,
}

/// `object_store` cannot list uploads, so this sends that request itself.
pub struct Uploads {
    pub store: Arc<dyn MultipartStore>,
    pub client: HttpClient,
    pub bucket_url: String,
    pub authorization: Authorization,
}

impl Uploads {
    /// Aborts the uploads of exactly these keys. A failure is ignored, because listing uploads needs a permission of its own.
    pub async fn abort_all(&self, keys: &[String]) {
        let Some(listing) = self.list(common_prefix(keys)).await else { return };
        for upload in listing.split("<Upload>").skip(1) {
            let (Some(key), Some(id)) = (element(upload, "Key"), element(upload, "UploadId")) else { continue };
            if let (true, Ok(path)) = (keys.contains(&key), Path::parse(&key))
                && self.store.abort_multipart(&path, &id).await.is_err()
            {
                return;
            }
        }
    }

    async fn list(&self, prefix: &str) -> Option<String> {
        let prefix = encode(prefix);
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = format!("{}?prefix={prefix}&uploads=", self.bucket_url).parse().ok()?;
        match &self.authorization {
            Authorization::Aws { credentials, region } => {
                let credential = credentials.get_credential().await.ok()?;
                AwsAuthorizer::new(&credential, "s3", region).try_authorize(&mut request, None).ok()?;
            }
            Authorization::Google(credentials) => {
                let bearer = format!("Bearer {}", credentials.get_credential().await.ok()?.bearer);
                request.headers_mut().insert(AUTHORIZATION, bearer.parse().ok()?);
            }
            Authorization::Anonymous => {}
        }
        let response = self.client.execute(request).await.ok().filter(|response| response.status().is_success())?;
        String::from_utf8(response.into_body().bytes().await.ok()?.into()).ok()
    }
}

fn common_prefix(keys: &[String]) -> &str {
    let (Some(least), Some(greatest)) = (keys.iter().min(), keys.iter().max()) else { return "" };
    let same = least.chars().zip(greatest.chars()).take_while(|(a, b)| a == b);
    &least[..same.map(|(c, _)| c.len_utf8()).sum()]
}

fn element(xml: &str, name: &str) -> Option<String> {
    Some(unescape(xml.split_once(&format!("<{name}>"))?.1.split('<').next()?))
}
