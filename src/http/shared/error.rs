//! The error type of the HTTP API. All errors share one JSON format.

use axum::response::IntoResponse;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    ALLOW, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use response::SECURITY_HEADERS;
use serde_json::json;

use super::response;
use crate::commands;
use crate::edge::{Denial, Rejection};
use crate::node::NodeError;
use crate::runtime::timestamp;
use crate::types::NodeId;

/// The limit on the request line and the headers together.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;

/// Maximum length of an error message. The limit is needed because some messages quote client
/// input, which can be very long.
const MESSAGE_CHARS_MAX: usize = 1000;

/// Some clients send the credentials in their URL only after a challenge, and read only the first.
const CHALLENGES: &str = r#"Basic realm="shoal", Bearer"#;

/// An API error, sent to clients as `{"error","message","timestamp"}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) code: &'static str,
    pub(crate) message: String,
    /// An optional response header that tells the client which values are supported, such as
    /// `Allow`.
    hint: Option<(HeaderName, &'static str)>,
}

impl ApiError {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> ApiError {
        let mut message = message.into();
        if message.len() > MESSAGE_CHARS_MAX {
            message = message.chars().take(MESSAGE_CHARS_MAX).collect();
        }
        ApiError {
            status,
            code,
            message,
            hint: None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, "invalid_request", message)
    }

    pub(crate) fn precondition_failed(message: impl Into<String>) -> ApiError {
        ApiError::new(
            StatusCode::PRECONDITION_FAILED,
            "precondition_failed",
            message,
        )
    }

    pub(crate) fn wrong_value(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::CONFLICT, "wrong_value", message)
    }

    pub(crate) fn too_large(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    }

    pub(crate) fn not_found(path: &str) -> ApiError {
        ApiError::new(
            StatusCode::NOT_FOUND,
            "not_found",
            format!("path not found: {}", excerpt(path)),
        )
    }

    pub(crate) fn not_a_member(name: &NodeId) -> ApiError {
        ApiError::new(
            StatusCode::NOT_FOUND,
            "not_found",
            format!("{name} is not a member"),
        )
    }

    /// Creates a 405 error. `allowed` is the value of the `Allow` header. Pass `None` if axum's
    /// router will add the header.
    pub(crate) fn method_not_allowed(
        message: impl Into<String>,
        allowed: Option<&'static str>,
    ) -> ApiError {
        let error = ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method_not_allowed",
            message,
        );
        ApiError {
            hint: allowed.map(|methods| (ALLOW, methods)),
            ..error
        }
    }

    pub(crate) fn not_acceptable(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::NOT_ACCEPTABLE, "not_acceptable", message)
    }

    /// Creates a 415 error for an unsupported media type or encoding. `hint` is a response header
    /// that lists the supported values.
    pub(crate) fn unsupported(
        message: impl Into<String>,
        hint: Option<(HeaderName, &'static str)>,
    ) -> ApiError {
        let error = ApiError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported_media_type",
            message,
        );
        ApiError { hint, ..error }
    }

    pub(crate) fn expectation_failed(message: impl Into<String>) -> ApiError {
        ApiError::new(
            StatusCode::EXPECTATION_FAILED,
            "expectation_failed",
            message,
        )
    }

    pub(crate) fn not_implemented(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::NOT_IMPLEMENTED, "not_implemented", message)
    }

    pub(crate) fn head_too_large() -> ApiError {
        // The limit on their number is hyper's.
        let message = format!("request headers exceed {HEAD_BYTES_MAX} bytes or 100 fields");
        ApiError::new(
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            "too_large",
            message,
        )
    }

    pub(crate) fn target_too_long() -> ApiError {
        ApiError::new(
            StatusCode::URI_TOO_LONG,
            "too_large",
            "request URI is too long",
        )
    }

    /// Creates a 408 error. `what` names the part of the request that timed out.
    pub(crate) fn timeout(what: &str) -> ApiError {
        let message = format!("timed out reading {what}");
        ApiError::new(StatusCode::REQUEST_TIMEOUT, "timeout", message)
    }

    pub(crate) fn unauthorized(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    pub(crate) fn overloaded(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "overloaded", message)
    }

    /// Creates a 503 error for a node that has not joined the cluster yet.
    pub(crate) fn joining(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "joining", message)
    }

    pub(crate) fn internal(code: &'static str, message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, code, message)
    }

    /// Creates a 500 error for an internal failure that has no code of its own.
    pub(crate) fn cache_error(message: impl Into<String>) -> ApiError {
        ApiError::internal("cache_error", message)
    }

    pub(crate) fn body(&self) -> serde_json::Value {
        json!({
            "error": self.code,
            "message": self.message,
            "timestamp": timestamp(),
        })
    }

    pub(crate) fn to_response(&self) -> Response<Full<Bytes>> {
        let mut response =
            response::json(self.status, self.body().to_string().into_bytes()).map(Full::new);
        let headers = response.headers_mut();
        match self.status {
            StatusCode::SERVICE_UNAVAILABLE => {
                headers.insert(RETRY_AFTER, HeaderValue::from_static("1"))
            }
            StatusCode::UNAUTHORIZED => {
                headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGES))
            }
            // Close the connection instead of waiting for the rest of the request.
            StatusCode::REQUEST_TIMEOUT => {
                headers.insert(CONNECTION, HeaderValue::from_static("close"))
            }
            _ => None,
        };

        if let Some((name, value)) = &self.hint {
            headers.insert(name, HeaderValue::from_static(value));
        }
        // For the statistics.
        response.extensions_mut().insert(self.clone());
        response
    }

    /// Serializes the error as a complete HTTP response with `Connection: close`, for writing
    /// directly to the socket.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let body = self.body().to_string();
        let fields = SECURITY_HEADERS
            .map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap_or_default()));
        let security_headers = fields.concat();
        let retry = if self.status == StatusCode::SERVICE_UNAVAILABLE {
            "retry-after: 1\r\n"
        } else {
            ""
        };
        let head = format!(
            "HTTP/1.1 {}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n{retry}{security_headers}connection: close\r\n\r\n",
            self.status,
            body.len()
        );
        [head, body].concat().into_bytes()
    }
}

impl From<NodeError> for ApiError {
    fn from(error: NodeError) -> ApiError {
        let message = error.to_string();
        match error {
            NodeError::TooLarge(_) => ApiError::too_large(message),
            NodeError::PreconditionFailed(_) => ApiError::precondition_failed(message),
            NodeError::OutOfMemory => {
                ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "out_of_memory", message)
            }
            NodeError::Overloaded(_) => ApiError::overloaded(message),
            NodeError::Joining(_) => ApiError::joining(message),
            NodeError::NoQuorum(_) | NodeError::Undecided(_) => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "undecided", message)
            }
            NodeError::NodeNotFound(_) => ApiError::internal("node_not_found", message),
            NodeError::ForwardFailed(_) => ApiError::internal("forward_failed", message),
            NodeError::DecodeFailed(_) => ApiError::internal("decode_failed", message),
        }
    }
}

/// The error of a command that an operation has run.
impl From<&commands::Error> for ApiError {
    fn from(error: &commands::Error) -> ApiError {
        let message = error.message.to_string();
        match &*error.code {
            "ERR" | "WRONGTYPE" => ApiError::wrong_value(message),
            commands::Error::TOO_LARGE => ApiError::too_large(message),
            _ => ApiError::cache_error(message),
        }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> ApiError {
        match rejection {
            Rejection::Connections | Rejection::ConnectionsPerAddress => {
                ApiError::overloaded(rejection.to_string())
            }
            Rejection::NoCertificate => ApiError::forbidden(rejection.to_string()),
            Rejection::NotTls => ApiError::invalid(format!("{rejection}: use https://")),
            Rejection::HeadTimeout => ApiError::timeout("the request headers"),
            Rejection::HeadMemory => ApiError::overloaded(
                "node overloaded: too many large headers in flight (--max-body-memory)",
            ),
        }
    }
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> ApiError {
        match denial {
            Denial::NoKey => ApiError::unauthorized(format!(
                "{denial}; send the key as `Authorization: Bearer KEY`, as `X-API-Key: KEY`, or as the password of Basic authentication"
            )),
            Denial::UnknownKey => ApiError::unauthorized(denial.to_string()),
            Denial::NoKeys => ApiError::new(StatusCode::FORBIDDEN, "no_keys", denial.to_string()),
            Denial::Right { .. } | Denial::Prefix { .. } | Denial::ReservedChannel => {
                ApiError::forbidden(denial.to_string())
            }
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> axum::response::Response {
        let (head, body) = self.to_response().into_parts();
        debug_assert!(head.headers.contains_key(CONTENT_TYPE));
        Response::from_parts(head, axum::body::Body::new(body))
    }
}

/// Maximum length of a client-supplied field or name quoted in an error.
const EXCERPT_CHARS: usize = 40;

/// Truncates and quotes client input for use in an error message.
pub(crate) fn excerpt(input: impl AsRef<[u8]>) -> String {
    let input = input.as_ref();
    // Avoid decoding all of a large input. A UTF-8 character is at most 4 bytes, so this prefix is
    // long enough for the excerpt.
    let start = String::from_utf8_lossy(&input[..input.len().min(4 * EXCERPT_CHARS)]);
    format!(
        "{:?}",
        start.chars().take(EXCERPT_CHARS).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_errors_have_documented_code_status_and_format() {
        let reason = || "why".to_string();
        for (failure, code, status) in [
            (NodeError::TooLarge(reason()), "too_large", 413),
            (
                NodeError::PreconditionFailed(reason()),
                "precondition_failed",
                412,
            ),
            (NodeError::Overloaded(reason()), "overloaded", 503),
            (NodeError::Joining(reason()), "joining", 503),
            (NodeError::Undecided(reason()), "undecided", 503),
            (NodeError::NodeNotFound(reason()), "node_not_found", 500),
            (NodeError::ForwardFailed(reason()), "forward_failed", 500),
            (NodeError::DecodeFailed(reason()), "decode_failed", 500),
        ] {
            let error = ApiError::from(failure);
            let (body, response) = (error.body(), error.to_response());

            assert_eq!(
                (&body["error"], &body["message"]),
                (&code.into(), &"why".into())
            );
            assert!(
                body["timestamp"]
                    .as_str()
                    .is_some_and(|time| time.ends_with('Z'))
            );
            assert_eq!(response.status(), status);
            assert_eq!(
                response.headers().contains_key(RETRY_AFTER),
                status == 503,
                "{code}"
            );
        }
    }
}
