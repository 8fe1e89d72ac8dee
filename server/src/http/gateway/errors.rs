//! The JSON form of errors, which follows the cluster's level.

use http::{Response, StatusCode};
use serde_json::json;
use tonic::{Code, Status};

use super::{BoxBody, StatusProvider, full_body, json_response};

/// etcd 3.6 moved to version 2 of grpc-gateway, which has other fields in its errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorFormat {
    /// The fields of [`ErrorFormat::GatewayV2`], and also those that clients of etcd 3.4 and 3.5 read.
    GatewayV1,
    /// `code` and `message`.
    GatewayV2,
}

impl ErrorFormat {
    pub(super) fn of(provider: &dyn StatusProvider) -> ErrorFormat {
        if provider.versions().is_before_3_6() {
            ErrorFormat::GatewayV1
        } else {
            ErrorFormat::GatewayV2
        }
    }

    /// The response to a failed unary call.
    pub(super) fn response(self, status: &Status) -> Response<BoxBody> {
        let mut error = json!({ "code": status.code() as i32, "message": status.message() });
        if self == ErrorFormat::GatewayV1 {
            error["error"] = status.message().into();
        }
        json_response(
            http_status(status.code()),
            full_body(error.to_string().into_bytes()),
            Some(status),
        )
    }

    /// The line that ends a failed stream.
    pub(super) fn line(self, status: &Status) -> Vec<u8> {
        let mut error = json!({ "code": status.code() as i32, "message": status.message() });
        if self == ErrorFormat::GatewayV1 {
            let http_status = http_status(status.code());
            error["grpc_code"] = (status.code() as i32).into();
            error["http_code"] = http_status.as_u16().into();
            error["http_status"] = http_status.canonical_reason().unwrap_or_default().into();
        }
        format!("{}\n", json!({ "error": error })).into_bytes()
    }
}

/// The HTTP status for a gRPC code.
pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        // Not registered at IANA, but commonly used as "client closed request".
        Code::Cancelled => StatusCode::from_u16(499).expect("a valid code"),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
