//! `/api/v1`: one function for each kind of question. Every answer is bounded in size and time.

use std::collections::BTreeMap;

use chronicle::About;
use chronicle::stop::{judge, to_json};
use serde_json::{Value, json};
use tools::client::{Client, ClientError};
use tools::why::{self, Why};

use crate::request::{Request, decode};
use crate::{Response, actions, cluster, groups, records, topics};

const SENTENCES_MAX: usize = 200;

pub type Result<T> = std::result::Result<T, String>;

/// A visitor's connections; those of a live answer are used again and again.
pub struct Session {
    pub client: Client,
    /// For what only a certain node can say.
    pub node_clients: BTreeMap<i32, Client>,
    /// For answers that tell of him.
    pub user: Option<String>,
    pub may_write: bool,
}

pub fn text(error: ClientError) -> String {
    error.to_string()
}

/// The parts of what stands behind `/api/v1/`.
pub fn parts(path: &str) -> Result<Vec<String>> {
    let parts: Option<Vec<String>> = path.split('/').map(decode).collect();
    parts.ok_or_else(|| "the path is no text".to_owned())
}

pub fn respond(session: &mut Session, path: &str, request: &Request) -> Response {
    if !request.is_read_only() {
        return actions::respond(&mut session.client, path, request);
    }
    match query(session, path, request) {
        Ok(Some(value)) => Response::json(value),
        Ok(None) => Response::error("404 Not Found", "there is no such question; docs/page.md has them"),
        Err(why) => Response::error("502 Bad Gateway", &why),
    }
}

/// `None`: nobody knows the question.
pub fn query(session: &mut Session, path: &str, request: &Request) -> Result<Option<Value>> {
    let parts = parts(path)?;
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let client = &mut session.client;
    Ok(Some(match parts[..] {
        ["visitor"] => json!({ "user": session.user, "may_write": session.may_write }),
        ["cluster"] => cluster::overview(client)?,
        ["topics"] => topics::list(client, request)?,
        ["topics", topic] => topics::strands(session, topic, request)?,
        ["topics", topic, "records"] => records::read(client, topic, request)?,
        ["topics", topic, "configs"] => topics::configs(client, topic)?,
        ["nodes", node, "configs"] => cluster::configs(client, node)?,
        ["nodes", node, "can-stop"] => {
            let node = node.parse().map_err(|_| format!("{node} is no node's number"))?;
            let verdict = judge(&client.facts_of(node).map_err(text)?);
            serde_json::from_str(&to_json(&verdict)).map_err(|error| error.to_string())?
        }
        ["groups"] => groups::list(client)?,
        ["groups", group] => groups::describe(client, group)?,
        ["why"] => sentences(&story(client, request)?),
        _ => return Ok(None),
    }))
}

fn story(client: &mut Client, request: &Request) -> Result<Why> {
    match (request.text("topic"), request.number("node"), request.text("group")) {
        (Some(topic), ..) => why::of_topic(client, topic),
        (_, Some(node), _) => why::ask(client, None, About::Broker(node), Vec::new()),
        (.., Some(group)) => why::of_group(client, group),
        _ => why::ask(client, None, About::Everything, Vec::new()),
    }
}

fn sentences(why: &Why) -> Value {
    let from = why.sentences.len().saturating_sub(SENTENCES_MAX);
    let told = why.sentences[from..].iter();
    let told: Vec<Value> = told.map(|sentence| json!({ "at_ms": sentence.at_ms, "text": sentence.text })).collect();
    json!({ "now": why.now, "sentences": told, "missing": why.missing })
}
