//! Lists objects completely or not at all. An incomplete listing looks like an archive that ends earlier, so a reader
//! would restore an older revision, and the archiver could delete files that are still needed.

use anyhow::{Context, Result, ensure};
use object_store::ListResult;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;

use super::describe;
use super::responses::Truncated;

/// Returns all pages of a listing. After a truncated page without a continuation token, it continues with
/// `start-after`. Some servers then repeat an entry.
pub async fn pages(
    store: &AmazonS3,
    directory: &Path,
    mut options: PaginatedListOptions,
) -> Result<Vec<ListResult>> {
    let prefix = (!directory.as_ref().is_empty()).then(|| format!("{directory}/"));
    let mut pages = Vec::new();
    loop {
        let page = store.list_paginated(prefix.as_deref(), options.clone()).await;
        let page = page.map_err(describe)?;
        let token = page.page_token.filter(|token| !token.is_empty());
        ensure!(
            token.is_none() || token != options.page_token,
            "the server repeats a page of a listing: use a server that supports ListObjectsV2"
        );
        options.page_token = token;
        let needs_offset =
            options.page_token.is_none() && page.result.extensions.get::<Truncated>().is_some();
        if needs_offset {
            let offset = end_of(&page.result).filter(|end| Some(end) > options.offset.as_ref());
            options.offset = Some(offset.context(
                "the server truncated a listing without a way to continue it: use a server that supports \
                 ListObjectsV2",
            )?);
        }
        pages.push(page.result);
        if options.page_token.is_none() && !needs_offset {
            return Ok(pages);
        }
    }
}

/// The key after which the next page starts. There is none if the page is empty or unsorted.
fn end_of(page: &ListResult) -> Option<String> {
    let objects = Vec::from_iter(page.objects.iter().map(|object| object.location.to_string()));
    // `0` follows `/`, so this skips the directory's contents.
    let directories = Vec::from_iter(page.common_prefixes.iter().map(|path| format!("{path}0")));
    let end = objects.last().max(directories.last());
    end.filter(|_| objects.is_sorted() && directories.is_sorted())
        .cloned()
}
