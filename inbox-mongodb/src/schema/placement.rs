//! Puts records on the shard of their effects.
//!
//! The shard of a record depends on nothing but its id. Otherwise, two deliveries could be claimed on different shards.

use inbox_core::MessageId;
use mongodb::bson::Bson;
use uuid::Uuid;

use super::record::Id;

/// Returns an id as records store it in their shard key `_id.id`: a BSON UUID.
///
/// If your effects have this value in their shard key, the same zones put them on the shard of their record.
pub fn stored_id(id: MessageId) -> Bson {
    Id(id).into()
}

/// Returns an id for the message `id` of `owner`, such as a tenant, that begins with the same two bytes as `owner`.
///
/// Shard the owner's documents by [`stored_id(owner)`](stored_id), in zones whose bounds differ only in these two
/// bytes. The record of the message is then on the same shard. Every delivery of a message must name the same owner.
/// The result stays the same in future versions.
///
/// ```
/// use inbox_core::MessageId;
/// use inbox_mongodb::id_beside;
///
/// let tenant = MessageId::new("acme")?;
/// let id = id_beside(tenant, MessageId::new("order-17")?);
/// assert_eq!(id.as_bytes()[..2], tenant.as_bytes()[..2]);
/// # Ok::<_, inbox_core::Error>(())
/// ```
pub fn id_beside(owner: MessageId, id: MessageId) -> MessageId {
    let mut bytes = Uuid::new_v5(&owner.as_uuid(), id.as_bytes()).into_bytes();
    bytes[..2].copy_from_slice(&owner.as_bytes()[..2]);
    // The version in the seventh byte keeps it from being nil.
    MessageId::from_uuid(Uuid::from_bytes(bytes)).unwrap_or(id)
}
