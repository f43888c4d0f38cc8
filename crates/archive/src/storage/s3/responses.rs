//! Inspects the responses that `object_store` would misinterpret.

use http::StatusCode;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

/// Marks a page of a listing that is not the last. `object_store` only looks for a continuation token, which some
/// servers omit.
#[derive(Clone)]
pub struct Truncated;

/// Creates HTTP clients that inspect their responses.
#[derive(Debug)]
pub struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Inspector(client)))
    }
}

#[derive(Debug)]
struct Inspector(HttpClient);

#[tonic::async_trait]
impl HttpService for Inspector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query();
        let is_listing = query.is_some_and(|query| query.contains("list-type="));
        let response = self.0.execute(request).await?;
        if !is_listing && response.status() != StatusCode::BAD_REQUEST {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;
        let xml = String::from_utf8_lossy(&body);
        if element(&xml, "IsTruncated").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            head.extensions.insert(Truncated);
        }
        // Any other document, such as the error page of a proxy, would be parsed as an empty last page.
        if head.status.is_success() && !xml.contains("ListBucketResult") {
            head.status = StatusCode::BAD_GATEWAY;
        }
        // S3 reports an idle connection with status 400, which is otherwise final.
        if head.status == StatusCode::BAD_REQUEST && element(&xml, "Code") == Some("RequestTimeout") {
            head.status = StatusCode::REQUEST_TIMEOUT;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

/// The text of the first XML element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split('<').next().map(str::trim)
}
