//! Errors as HTTP statuses with a JSON body.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use dvs_api::ErrorKind;
use dvs_api::Failure;
use serde::Serialize;
use utoipa::ToSchema;

/// The class of an error. Each has one status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    InvalidInput = 400,
    Unauthorized = 401,
    Forbidden = 403,
    NotFound = 404,
    MethodNotAllowed = 405,
    Timeout = 408,
    Conflict = 409,
    TooLarge = 413,
    UnsupportedMediaType = 415,
    Failed = 422,
    RateLimited = 429,
    Internal = 500,
    Unavailable = 503,
}

/// Why a request has failed.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Problem {
    pub(super) kind: Kind,
    /// What went wrong, and what to do.
    pub(super) message: String,
}

impl Kind {
    pub(super) fn problem(self, message: impl ToString) -> Problem {
        Problem { kind: self, message: message.to_string() }
    }
}

impl From<dvs_api::Error> for Problem {
    fn from(error: dvs_api::Error) -> Problem {
        let kind = match error.kind {
            ErrorKind::InvalidInput => Kind::InvalidInput,
            ErrorKind::NotFound => Kind::NotFound,
            ErrorKind::Conflict => Kind::Conflict,
            ErrorKind::Unavailable => Kind::Unavailable,
            _ => Kind::Failed,
        };
        kind.problem(error)
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        Kind::Failed.problem(failure)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let hint = match self.kind {
            Kind::Unauthorized => {
                Some([(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))])
            }
            Kind::RateLimited => Some([(header::RETRY_AFTER, 1.into())]),
            _ => None,
        };
        (
            StatusCode::from_u16(self.kind as u16).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            hint,
            Json(self),
        )
            .into_response()
    }
}

/// Gives axum's own rejections, which are plain text, the form of all other errors.
pub(super) async fn normalise(response: Response) -> Response {
    if !response.status().is_client_error()
        || response.headers().get(header::CONTENT_TYPE).is_some_and(|it| it == "application/json")
    {
        return response;
    }
    let (head, body) = response.into_parts();
    let text = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let problem = match head.status {
        StatusCode::NOT_FOUND => {
            Kind::NotFound.problem("there is no such path; see /v1/openapi.json")
        }
        StatusCode::METHOD_NOT_ALLOWED => {
            Kind::MethodNotAllowed.problem("this path has no such method; see /v1/openapi.json")
        }
        StatusCode::UNSUPPORTED_MEDIA_TYPE => {
            Kind::UnsupportedMediaType.problem("send the header Content-Type: application/json")
        }
        _ => Kind::InvalidInput.problem(format!("{:.500}", String::from_utf8_lossy(&text))),
    };
    problem.into_response()
}
