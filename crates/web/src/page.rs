//! The files of the page. They hold no data, so they need no token.

use axum::Router;
use axum::http::header::CONTENT_TYPE;

macro_rules! files {
    ($($name:literal)*) => { &[("/", include_str!("page/index.html")), $((concat!("/", $name), include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files!("style.css" "icon.svg" "main.js" "actions.js" "client.js" "details.js" "dom.js" "format.js" "map.js" "state.js");

pub(super) fn has(path: &str) -> bool {
    FILES.iter().any(|file| file.0 == path)
}

pub(super) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, (path, text)| {
        let kind = match path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/html; charset=utf-8",
        };
        router.route(path, axum::routing::get(([(CONTENT_TYPE, kind)], *text)))
    })
}
