//! Fetches pages from admin ports, and queries the metrics in them.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::{Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use prometheus_parse::{Sample, Value};
use quarry_trust::Names;
use std::{collections::BTreeSet, error::Error, net::SocketAddr, time::Duration};
use tokio::{net::TcpStream, time::timeout};

/// Maximum size of a response.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// Why a page could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ScrapeError {
    /// The request failed or timed out.
    #[error("http://{address}{path}: {why}")]
    Unreachable {
        /// `host:port`.
        address: String,
        /// The request path.
        path: String,
        /// The reason.
        why: String,
    },
    /// The response is not in the exporter's format.
    #[error("invalid metrics format: the response begins with {found:?}")]
    Format {
        /// The first line.
        found: String,
    },
}

/// An HTTP response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// The HTTP status, such as 200.
    pub status: u16,
    /// The `Date` header, if present.
    pub date: Option<String>,
    /// The response body.
    pub body: String,
}

/// Fetches `path` from the server at `address`.
///
/// # Errors
/// [`ScrapeError::Unreachable`].
pub async fn get(address: &str, path: &str, limit: Duration) -> Result<Page, ScrapeError> {
    let unreachable =
        |why: String| ScrapeError::Unreachable { address: address.to_owned(), path: path.to_owned(), why };
    let resolved = Names::default().resolve(address).await.map_err(|error| unreachable(error.to_string()))?;
    match timeout(limit, exchange(&resolved, address, path)).await {
        Ok(page) => page.map_err(|error| unreachable(error.to_string())),
        Err(_) => Err(unreachable(format!("no answer within {}", quarry_tools_common::span::rounded(limit)))),
    }
}

async fn exchange(resolved: &[SocketAddr], host: &str, path: &str) -> Result<Page, Box<dyn Error + Send + Sync>> {
    let request = Request::get(path).header(header::HOST, host).header(header::CONNECTION, "close");
    let request = request.body(Empty::<Bytes>::new())?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(TcpStream::connect(resolved).await?)).await?;
    let read = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, PAGE_BYTES_MAX).collect().await?.to_bytes();
        let date = head.headers.get(header::DATE).and_then(|date| date.to_str().ok()).map(str::to_owned);
        Ok(Page { status: head.status.as_u16(), date, body: String::from_utf8_lossy(&body).into_owned() })
    };
    // The connection ends with its sender, and its errors also reach the request.
    tokio::join!(read, connection).0
}

/// Metrics of one process at one time.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Scrape {
    names: BTreeSet<String>,
    samples: Vec<Sample>,
}

impl Scrape {
    /// Reads the metrics of the process at `host:port`.
    ///
    /// # Errors
    /// [`ScrapeError`].
    pub async fn of(address: &str, limit: Duration) -> Result<Self, ScrapeError> {
        let page = get(address, "/metrics", limit).await?;
        if page.status != 200 {
            let why = format!("answered with status {}", page.status);
            return Err(ScrapeError::Unreachable { address: address.to_owned(), path: "/metrics".to_owned(), why });
        }
        Self::parse(&page.body)
    }

    /// Parses the Prometheus text format, and skips the lines that are not in it.
    ///
    /// # Errors
    /// [`ScrapeError::Format`] if there are only such lines.
    pub fn parse(text: &str) -> Result<Self, ScrapeError> {
        let parsed = prometheus_parse::Scrape::parse(text.lines().map(|line| Ok(line.to_owned())));
        let prometheus_parse::Scrape { docs, samples } = parsed.expect("lines in memory have no I/O errors");
        // The sum and the count of a histogram are untyped, and no metrics of their own.
        let typed = samples.iter().filter(|sample| !matches!(sample.value, Value::Untyped(_)));
        let names: BTreeSet<String> = typed.map(|sample| sample.metric.clone()).chain(docs.into_keys()).collect();
        match text.lines().next() {
            Some(found) if names.is_empty() && samples.is_empty() => Err(ScrapeError::Format { found: found.into() }),
            _ => Ok(Self { names, samples }),
        }
    }

    /// The names of all metrics, in order.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        self.names.iter().map(String::as_str).collect()
    }

    /// The sum of all series of a name that carry these labels; 0 if there is none.
    #[must_use]
    pub fn sum(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        // An empty sum would be -0.
        self.with(name, labels).filter_map(number).fold(0.0, |sum, value| sum + value)
    }

    /// The value of the first series of a name that carries these labels.
    #[must_use]
    pub fn first(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        self.with(name, labels).find_map(number)
    }

    /// The values of a label over all series of a name.
    #[must_use]
    pub fn label_values(&self, name: &str, label: &str) -> Vec<&str> {
        let mut values: Vec<&str> = self.with(name, &[]).filter_map(|sample| sample.labels.get(label)).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    /// A histogram's buckets as (upper bound, cumulative count), in ascending order.
    #[must_use]
    pub fn buckets(&self, name: &str, labels: &[(&str, &str)]) -> Vec<(f64, f64)> {
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for sample in self.with(name, labels) {
            let Value::Histogram(own) = &sample.value else { continue };
            for bucket in own {
                match buckets.iter_mut().find(|(bound, _)| *bound == bucket.less_than) {
                    Some((_, count)) => *count += bucket.count,
                    None => buckets.push((bucket.less_than, bucket.count)),
                }
            }
        }
        buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
        buckets
    }

    fn with<'a>(&'a self, name: &str, labels: &[(&str, &str)]) -> impl Iterator<Item = &'a Sample> {
        self.samples.iter().filter(move |sample| {
            sample.metric == name && labels.iter().all(|(label, value)| sample.labels.get(label) == Some(value))
        })
    }
}

fn number(sample: &Sample) -> Option<f64> {
    match sample.value {
        Value::Counter(number) | Value::Gauge(number) | Value::Untyped(number) => Some(number),
        Value::Histogram(_) | Value::Summary(_) => None,
    }
}

/// Estimates a quantile of the samples recorded between two scrapes; `None` if there are none. Like Prometheus, it
/// interpolates linearly within a bucket and clamps to the highest finite bound.
#[must_use]
pub fn quantile(share: f64, before: &[(f64, f64)], now: &[(f64, f64)]) -> Option<f64> {
    let earlier = |bound: f64| before.iter().find(|(it, _)| *it == bound).map_or(0.0, |(_, count)| *count);
    let between: Vec<(f64, f64)> = now.iter().map(|(bound, count)| (*bound, count - earlier(*bound))).collect();
    let all = between.last()?.1;
    if all <= 0.0 {
        return None;
    }
    let rank = share * all;
    let mut low = 0.0;
    let mut below = 0.0;
    for (bound, count) in between {
        if count >= rank {
            if bound.is_infinite() {
                return Some(low);
            }
            return Some(low + (bound - low) * (rank - below) / (count - below));
        }
        (low, below) = (bound, count);
    }
    Some(low)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const TEXT: &str = "\
# HELP a_total Things.
# TYPE a_total counter
a_total{kind=\"one\",what=\"a \\\"b\\\", c\"} 3
a_total{kind=\"two\"} 4

# HELP h_seconds Times.
# TYPE h_seconds histogram
h_seconds_bucket{le=\"0.1\"} 2
h_seconds_bucket{le=\"0.5\"} 4
h_seconds_bucket{le=\"+Inf\"} 4
h_seconds_sum 0.9
h_seconds_count 4
";

    #[test]
    fn series_are_found_by_their_labels_and_summed() {
        let scrape = Scrape::parse(TEXT).unwrap();
        assert_eq!(scrape.names(), ["a_total", "h_seconds"]);
        assert_eq!(scrape.sum("a_total", &[]), 7.0);
        assert_eq!(scrape.sum("a_total", &[("what", "a \"b\", c")]), 3.0);
        assert_eq!(scrape.first("a_total", &[("kind", "two")]), Some(4.0));
        assert_eq!(scrape.first("a_total", &[("kind", "three")]), None);
        assert_eq!(scrape.sum("b_total", &[]), 0.0);
        assert_eq!(scrape.label_values("a_total", "kind"), ["one", "two"]);
        assert_eq!(scrape.buckets("h_seconds", &[]), [(0.1, 2.0), (0.5, 4.0), (f64::INFINITY, 4.0)]);
    }

    #[test]
    fn a_page_without_metrics_is_refused() {
        let message = Scrape::parse("<html>\n</html>\n").unwrap_err().to_string();
        assert!(message.contains("<html>"), "{message}");
    }

    #[test]
    fn a_quantile_covers_the_samples_between_two_scrapes() {
        let before = [(1.0, 10.0), (2.0, 10.0), (f64::INFINITY, 10.0)];
        let now = [(1.0, 12.0), (2.0, 14.0), (f64::INFINITY, 14.0)];
        assert_eq!(quantile(0.5, &before, &now), Some(1.0));
        assert_eq!(quantile(0.75, &before, &now), Some(1.5));
        assert_eq!(quantile(0.5, &now, &now), None);
        assert_eq!(quantile(0.99, &[], &[(1.0, 0.0), (f64::INFINITY, 5.0)]), Some(1.0), "beyond the last bound");
        assert_eq!(quantile(0.5, &[], &[]), None);
    }

    /// Fetches a page from a server that sends `response`, and then leaves the connection open.
    async fn fetch(response: &str, limit: Duration) -> Result<Page, ScrapeError> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
            std::future::pending().await
        };
        tokio::select! {
            page = get(&address, "/livez", limit) => page,
            () = serve => unreachable!("the server never ends"),
        }
    }

    #[tokio::test]
    async fn a_page_has_a_status_a_date_and_a_body() {
        let date = "Sun, 06 Nov 1994 08:49:37 GMT";
        let response = format!("HTTP/1.1 503 Service Unavailable\r\nDate: {date}\r\ncontent-length: 3\r\n\r\nno\n");
        let page = fetch(&response, Duration::from_secs(30)).await.unwrap();
        assert_eq!(page, Page { status: 503, date: Some(date.to_owned()), body: "no\n".to_owned() });
    }

    #[tokio::test]
    async fn another_protocol_or_a_stalled_body_is_an_error() {
        let message = fetch("SSH-2.0-OpenSSH\r\n", Duration::from_secs(30)).await.unwrap_err().to_string();
        assert!(message.contains("invalid HTTP"), "{message}");
        let stalled = fetch("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nn", Duration::from_millis(100)).await;
        assert!(stalled.unwrap_err().to_string().contains("no answer within"));
    }

    #[tokio::test]
    async fn a_connection_error_names_the_address() {
        // A socket that does not listen keeps its port from other tests, and refuses connections.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = closed.local_addr().unwrap().to_string();
        let message = get(&address, "/livez", Duration::from_secs(5)).await.unwrap_err().to_string();
        assert!(message.contains(&address) && message.contains("/livez"), "{message}");
    }
}
