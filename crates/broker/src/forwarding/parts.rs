//! Divides a request that changes many topics or settings into parts, and joins their responses. The controller and every broker
//! apply a part in one pause, so its size bounds what other clients wait.
//!
//! DIFFERS: Kafka applies a CreateTopics, CreatePartitions, DeleteTopics or AlterConfigs request in one step. Zwirn's broker forwards a large
//! one in parts. Each topic or resource still changes in one step.

use std::collections::{BTreeMap, VecDeque};

use metadata::ConfigResource;
use metadata::controller::{RECORDS_MAX_PER_OPERATION, requested_partitions};
use metadata::image::Topic;
use metadata::mirror::{Command, Wire};
use protocol::api::ApiKey;
use protocol::codec::{Message, encode_all};
use protocol::header::decode_response;
use protocol::messages::*;
use protocol::wire::Writer;
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use crate::authorization::{Rights, config_resource};
use crate::gateway::{Context, Head, ListSlice, ReplyTo};
use crate::world::World;

/// A part ends with the item that brings it to this many topics, partitions and settings.
const PART_WEIGHT: usize = 500;
/// Validating this many bytes of a list takes as long as one short setting.
const VALUE_BYTES_PER_WEIGHT: usize = 128;

/// Returns the identity and the weight of a resource in either kind of AlterConfigs.
macro_rules! describe_resource {
    ($resource:ident, $rights:expr, $world:expr) => {{
        let (kind, name) = ($resource.resource_type, &$resource.resource_name);
        let new = weight_of(name, $resource.configs.iter().map(|config| config.value.as_deref()));
        ((kind, name.clone()), new + stored_weight(kind, name, $rights, $world))
    }};
}

pub(super) struct Parts {
    header: Vec<u8>,
    unsent: VecDeque<Vec<u8>>,
    /// The encoded results of the answered parts, and their number.
    results: Vec<u8>,
    count: usize,
    throttle_ms: i32,
}

impl Parts {
    /// Returns `None` if the controller gets the request in one piece. That includes those that it has to refuse as a whole.
    pub fn of(cx: &Context, frame: &[u8], world: &World<'_>) -> Option<Parts> {
        let (header, body) = frame.split_at(Head::parse(frame).ok()?.body_at);
        // The order of the results shows where a part ends, so a hidden topic weighs as much as one that does not exist.
        let rights = Rights::of_request(Some(world.image), world.config, cx);
        let is_visible = |topic: &&Topic| rights.may_quietly(Operation::Describe, ResourceType::Topic, &topic.name);
        let partitions =
            |name: &str| world.image.topic(name).filter(is_visible).map_or(0, |topic| topic.partitions.len());
        // `$describe` returns an item's identity and weight.
        macro_rules! divide {
            ($request:ident.$list:ident, $describe:expr) => {{
                $request.unknown_tags = Default::default();
                let groups = group(std::mem::take(&mut $request.$list), $describe)?.into_iter();
                let bodies = groups.map(|items| {
                    $request.$list = items;
                    encode_all(&$request, cx.reply.version).ok()
                });
                bodies.collect::<Option<_>>()?
            }};
        }
        let unsent = match cx.reply.key {
            ApiKey::CreateTopics => {
                let mut request: CreateTopicsRequest<'_> = cx.decode(body).ok()?;
                if has_too_many_partitions(&request, &rights, world) || Command::is_in(&request.unknown_tags) {
                    return None;
                }
                divide!(request.topics, |t| (
                    t.name.clone(),
                    requested_partitions(t, world.config)
                        + weight_of(&t.name, t.configs.iter().map(|c| c.value.as_deref()))
                ))
            }
            ApiKey::CreatePartitions => {
                let (mut request, mut all): (CreatePartitionsRequest<'_>, _) = (cx.decode(body).ok()?, 0);
                let unsent = divide!(request.topics, |topic| {
                    let existing = Some(partitions(&topic.name)).filter(|count| *count > 0);
                    let new = existing.map_or(0, |existing| (topic.count.max(0) as usize).saturating_sub(existing));
                    all += new;
                    (topic.name.clone(), new)
                });
                (all <= RECORDS_MAX_PER_OPERATION).then_some(unsent)?
            }
            ApiKey::DeleteTopics => {
                let mut request: DeleteTopicsRequest<'_> = cx.decode(body).ok()?;
                match request.topics.is_empty() {
                    true => divide!(request.topic_names, |name| (name.clone(), partitions(name))),
                    false => divide!(request.topics, |topic| {
                        let known =
                            || Some(world.image.topics.get(&topic.topic_id).filter(is_visible)?.name.as_str().into());
                        let name = topic.name.clone().or_else(known);
                        let weight = name.as_deref().map_or(0, partitions);
                        (name.ok_or(topic.topic_id), weight)
                    }),
                }
            }
            ApiKey::AlterConfigs => {
                let mut request: AlterConfigsRequest<'_> = cx.decode(body).ok()?;
                divide!(request.resources, |resource| describe_resource!(resource, &rights, world))
            }
            ApiKey::IncrementalAlterConfigs => {
                let mut request: IncrementalAlterConfigsRequest<'_> = cx.decode(body).ok()?;
                divide!(request.resources, |resource| describe_resource!(resource, &rights, world))
            }
            _ => return None,
        };
        Some(Parts { header: header.to_vec(), unsent, results: Vec::new(), count: 0, throttle_ms: 0 })
    }

    pub fn are_all_sent(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Returns the header and the body of the next part.
    pub fn next_request(&mut self) -> Option<Vec<u8>> {
        self.unsent.pop_front().map(|body| [&self.header[..], &body].concat())
    }

    /// Adds the results in a part's whole response. Returns `None` if that is malformed.
    pub fn add_response(&mut self, to: ReplyTo, frame: &[u8]) -> Option<()> {
        macro_rules! add {
            ($request:ident, $response:ident.$list:ident) => {{
                let (_, response) = decode_response::<$request<'_>>(frame.get(4..)?, to.version).ok()?;
                self.throttle_ms = self.throttle_ms.max(response.throttle_time_ms);
                self.add_results(to, response.$list.len(), &$response { $list: response.$list, ..Default::default() })
            }};
        }
        match to.key {
            ApiKey::CreateTopics => add!(CreateTopicsRequest, CreateTopicsResponse.topics),
            ApiKey::CreatePartitions => add!(CreatePartitionsRequest, CreatePartitionsResponse.results),
            ApiKey::DeleteTopics => add!(DeleteTopicsRequest, DeleteTopicsResponse.responses),
            ApiKey::AlterConfigs => add!(AlterConfigsRequest, AlterConfigsResponse.responses),
            _ => add!(IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse.responses),
        }
    }

    fn add_results(&mut self, to: ReplyTo, count: usize, response: &impl Message) -> Option<()> {
        let (frame, (start, end)) = (to.encode(response).ok()?, around_results(to, 0, count));
        self.results.extend_from_slice(frame.get(start.len()..)?.strip_suffix(end)?);
        self.count += count;
        Some(())
    }

    /// Returns the whole response to the client's request.
    pub fn join(self, to: ReplyTo) -> Vec<u8> {
        let (start, end) = around_results(to, self.throttle_ms, self.count);
        ListSlice::with_length([&start, &self.results, end].concat())
    }
}

/// The bytes of a response's frame before and after its results. All these responses consist of a throttle time and one list.
fn around_results(to: ReplyTo, throttle_ms: i32, count: usize) -> (Vec<u8>, &'static [u8]) {
    let (mut start, is_flexible) = (Writer::reuse(vec![0; 4]), to.key.is_flexible(to.version));
    let no_tags: &[u8] = if is_flexible { &[0] } else { &[] };
    start.i32(to.correlation_id);
    start.raw(no_tags);
    start.i32(throttle_ms);
    start.length(is_flexible, Some(count));
    (start.finish_inline().expect("the results came in frames"), no_tags)
}

/// The controller drops the denied topics before it counts.
fn has_too_many_partitions(request: &CreateTopicsRequest<'_>, rights: &Rights<'_>, world: &World<'_>) -> bool {
    let may_create = |kind, name: &str| rights.may_quietly(Operation::Create, kind, name);
    let is_open = may_create(ResourceType::Cluster, CLUSTER_NAME);
    let allowed = request.topics.iter().filter(|topic| is_open || may_create(ResourceType::Topic, &topic.name));
    allowed.map(|topic| requested_partitions(topic, world.config)).sum::<usize>() > RECORDS_MAX_PER_OPERATION
}

/// Each setting's record repeats the resource's `name`.
fn weight_of<'a>(name: &str, values: impl Iterator<Item = Option<&'a str>>) -> usize {
    values.map(|value| 1 + (name.len() + value.map_or(0, str::len)) / VALUE_BYTES_PER_WEIGHT).sum()
}

/// The controller validates all settings of a resource whenever one changes.
fn stored_weight(kind: i8, name: &str, rights: &Rights<'_>, world: &World<'_>) -> usize {
    let may_alter =
        config_resource(kind, name).is_some_and(|(of, name)| rights.may_quietly(Operation::AlterConfigs, of, name));
    let stored = world.image.configs.get(&ConfigResource { kind, name: name.to_owned() }).filter(|_| may_alter);
    weight_of(name, stored.into_iter().flatten().take(PART_WEIGHT).map(|(_, value)| Some(value.as_str())))
}

/// Returns at least two groups. Items with the same identity share one, because the controller refuses all of them.
fn group<T, K: Ord>(items: Vec<T>, mut describe: impl FnMut(&T) -> (K, usize)) -> Option<Vec<Vec<T>>> {
    let (mut groups, mut places, mut last_weight) = (Vec::<Vec<T>>::new(), BTreeMap::new(), PART_WEIGHT);
    for item in items {
        let (identity, weight) = describe(&item);
        let place = places.entry(identity).or_insert_with(|| {
            if last_weight >= PART_WEIGHT {
                groups.push(Vec::new());
                last_weight = 0;
            }
            last_weight += 1 + weight;
            groups.len() - 1
        });
        groups[*place].push(item);
    }
    (groups.len() > 1).then_some(groups)
}
