//! Random ids from the node's seeded generator.

use protocol::wire::Uuid;

pub(crate) fn random_uuid(rng: &mut fastrand::Rng) -> Uuid {
    loop {
        let mut bytes = [0; 16];
        rng.fill(&mut bytes);
        let id = Uuid::from_random(bytes);
        // Kafka avoids a leading dash, which command lines would take for a flag.
        if !id.to_string().starts_with('-') {
            return id;
        }
    }
}
