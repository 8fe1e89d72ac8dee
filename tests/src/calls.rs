//! Unary calls by path, with the message types from the descriptors.

use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::client::Client;
use crate::requests::with_token;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the descriptors were built with this code"));

/// Calls `service/method` with an encoded message and returns the response as JSON.
///
/// # Panics
/// If there is no such method.
pub async fn call(client: &Client, path: &str, message: Bytes, token: &str) -> Result<Value, Status> {
    let mut grpc = Grpc::new(client.channel.clone());
    grpc.ready().await.map_err(|error| Status::unknown(error.to_string()))?;
    let full_path = format!("/{path}").parse().expect("a path");
    let response = grpc.unary(with_token(message, token), full_path, RawCodec).await?;
    Ok(to_json(response.into_inner(), &output_of(path)))
}

fn output_of(path: &str) -> MessageDescriptor {
    let (service, method) = path.split_once('/').expect("service/method");
    let service = POOL.get_service_by_name(service).expect("a known service");
    let mut methods = service.methods();
    methods
        .find(|other| other.name() == method)
        .expect("a known method")
        .output()
}

fn to_json(message: Bytes, kind: &MessageDescriptor) -> Value {
    let message = DynamicMessage::decode(kind.clone(), message).expect("a response of this type");
    let options = SerializeOptions::new().use_proto_field_name(true);
    let json = message.serialize_with_options(serde_json::value::Serializer, &options);
    json.expect("a message converts to JSON")
}

/// A codec that passes encoded messages through.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
