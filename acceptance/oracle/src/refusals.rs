//! Compares the responses to requests that are refused as a whole: Kafka's `getErrorResponse` and
//! [`protocol::refusal`], for every API and version.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::refusal::{Refusal, RefusalParams, refuse};
use registry::ReencodeError;

use crate::compare::Findings;
use crate::kafka::{Answer, Kafka, Question};
use crate::{Args, Subject};

const CODE: ErrorCode = ErrorCode::ClusterAuthorizationFailed;
/// With fewer random requests, Kafka might accept none: it rejects ACLs that contain a 0.
const REQUESTS_MIN: u64 = 64;
/// As in `Oracle.java`.
const REASON: &str = "not today";

/// Returns the number of responses compared.
pub fn compare(kafka: &mut Kafka, findings: &mut Findings, subjects: &[Subject], args: &Args) -> Result<usize, String> {
    let mut compared = 0;
    for subject in subjects.iter().filter(|subject| subject.entry.kind == "request") {
        let name = subject.entry.name;
        let key = ApiKey::ALL.iter().find(|key| name.strip_suffix("Request") == Some(key.name()));
        let key = *key.ok_or_else(|| format!("{name} has no API"))?;
        if args.only.as_deref().is_some_and(|only| only != name) {
            continue;
        }
        for version in subject.entry.versions.clone() {
            let requests = requests(kafka, subject, key, version, args)?;
            let asked: Vec<Question> =
                requests.iter().map(|request| Question::refusal(key as i16, version, CODE.into(), request)).collect();
            let mut answered = 0;
            for (request, answer) in requests.iter().zip(kafka.ask(&asked)?) {
                // Kafka's request class rejects these random values, or the request needs no response.
                if !matches!(answer, Answer::Done { .. }) {
                    continue;
                }
                answered += 1;
                let params =
                    RefusalParams { version, correlation_id: 0, code: CODE, message: Some(REASON), is_partial: false };
                let body_at = 8 + usize::from(key.response_header_version(version) > 0);
                let ours = match refuse(key, request, params) {
                    Ok(Refusal::Response(frame)) => Ok(frame.get(body_at..).unwrap_or_default().to_vec()),
                    Ok(Refusal::NoResponse) => Ok(Vec::new()),
                    Ok(Refusal::Unencodable(error)) => Err(ReencodeError::Encode(error)),
                    Err(error) => Err(ReencodeError::Decode(error)),
                };
                findings.compare(name, &format!("v{version} refused"), request, &answer, &ours);
            }
            if answered == 0 {
                findings.fault(name, format!("v{version}: Kafka refused none of {} requests", requests.len()));
            }
            compared += answered;
        }
    }
    Ok(compared)
}

fn requests(
    kafka: &mut Kafka,
    subject: &Subject,
    key: ApiKey,
    version: i16,
    args: &Args,
) -> Result<Vec<Vec<u8>>, String> {
    // Kafka keeps their parts in maps, which reorder them and drop the empty ones.
    let in_maps = matches!(key, ApiKey::Produce | ApiKey::WriteTxnMarkers);
    let question = if in_maps { Question::generate_single } else { Question::generate };
    let asked: Vec<Question> = (0..args.values.max(REQUESTS_MIN))
        .map(|i| question(subject.index, version, args.seed.wrapping_add(i)))
        .collect();
    let values = kafka.ask(&asked)?.into_iter().map(|answer| match answer {
        Answer::Done { bytes, .. } => Ok(bytes),
        other => Err(format!("{} v{version}: no random value: {other:?}", subject.entry.name)),
    });
    values.collect()
}
