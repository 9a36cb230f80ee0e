//! The read-only cluster status page on a meta node's admin port.
//!
//! It consists of four static files that poll one JSON document. Its content security policy forbids external
//! resources, and data from nodes is inserted as text, never as markup.

mod gather;
mod view;

pub(crate) use gather::ClusterCache;

use axum::{
    Router,
    http::{
        HeaderName,
        header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS},
    },
    response::IntoResponse,
    routing::get,
};

const HTML: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
const USAGE_SCRIPT: &str = include_str!("usage.js");

/// Forbids external resources, inline scripts and framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Routes for the static files.
pub(crate) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route("/", get(|| async { file("text/html; charset=utf-8", HTML) }))
        .route("/page.css", get(|| async { file("text/css; charset=utf-8", STYLE) }))
        .route("/page.js", get(|| async { file("text/javascript; charset=utf-8", SCRIPT) }))
        .route("/usage.js", get(|| async { file("text/javascript; charset=utf-8", USAGE_SCRIPT) }))
}

fn file(kind: &'static str, text: &'static str) -> impl IntoResponse {
    let headers: [(HeaderName, &str); 5] = [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // The node may be upgraded before the next request.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_loads_no_external_resources() {
        for text in [HTML, STYLE, SCRIPT, USAGE_SCRIPT] {
            for address in ["http:", "https:", "//cdn", "@import", "url("] {
                assert!(!text.contains(address), "{address}");
            }
        }
    }

    #[test]
    fn the_page_never_interprets_data_as_markup_or_code() {
        for sink in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "new Function",
            "setAttribute(\"on",
        ] {
            assert!(!SCRIPT.contains(sink) && !USAGE_SCRIPT.contains(sink), "{sink}");
        }
        assert!(!HTML.contains("<style") && !HTML.contains(" style=") && !HTML.contains(" onload="));
    }

    #[test]
    fn every_element_that_the_script_looks_for_is_in_the_page() {
        let ids = [SCRIPT, USAGE_SCRIPT].into_iter().flat_map(|script| script.split("byId(\"").skip(1));
        let ids = ids.filter_map(|rest| rest.split_once('"')).map(|(id, _)| id);
        let ids: Vec<&str> = ids.collect();
        assert!(ids.len() > 5, "{ids:?}");
        for id in ids {
            assert!(HTML.contains(&format!("id=\"{id}\"")), "{id}");
        }
    }
}
