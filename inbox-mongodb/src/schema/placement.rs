//! Helpers for keeping a message's record on the same shard as its effects.
//!
//! A record's shard must depend only on the message id. Otherwise, two deliveries of one message could both be claimed,
//! on different shards.

use inbox_core::MessageId;
use mongodb::bson::Bson;
use uuid::Uuid;

use super::record::Id;

/// Converts a message id to the BSON UUID that records store in their shard key, `_id.id`.
///
/// If your own documents use this value as their shard key, with the same zone ranges as the records collection, they
/// end up on the same shard as the message's record.
pub fn stored_id(id: MessageId) -> Bson {
    Id(id).into()
}

/// Derives a message id from `id` and `owner`, such as a tenant's id. The result starts with the same two bytes as
/// `owner`.
///
/// Use it to keep a message's record on the same shard as its owner's documents. Shard those documents by
/// [`stored_id(owner)`](stored_id), and choose zone boundaries that differ only in the first two bytes. The derived id
/// then falls into the same zone as `owner`.
///
/// Every delivery of a message must pass the same owner. The result is stable across versions of this crate.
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
    // The fallback is unreachable: the UUID version bits in the seventh byte ensure that the id is never nil.
    MessageId::from_uuid(Uuid::from_bytes(bytes)).unwrap_or(id)
}
