//! Filters, sorts and paginates a list, and selects its columns, as the query of a request asks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broker_filter::regex::{self, NameRegex};
use broker_server::yielding;
use serde_json::{Map, Value, json};

use crate::document::{open_object, write_array, write_member};
use crate::response::{Failure, Response, Result};
use crate::{Request, limits};

/// The members that the parameter `contains` searches.
const SEARCHED: [&str; 9] = [
    "name",
    "user",
    "user_provided_name",
    "source",
    "destination",
    "routing_key",
    "consumer_tag",
    "queue.name",
    "channel_details.name",
];

/// The parameters of a request that shape its response.
pub(crate) struct Listing {
    /// The page number, from 1, and the page size.
    page: Option<(usize, usize)>,
    /// The filter on names. As in RabbitMQ, it applies only together with `page`.
    name: Option<NameRegex>,
    /// The parameter `contains` in lower case. This extension also filters items without a name, and needs no `page`.
    contains: Option<String>,
    /// The paths of the members by which items are sorted, with dots between their parts.
    sort: Vec<String>,
    is_reversed: bool,
    columns: Option<Vec<String>>,
}

/// The members `vhost` and `name` of an item, if it has them.
pub(crate) type Key<'a> = (Option<&'a str>, Option<&'a str>);

/// What [`Listing::select`] has left out.
#[derive(Clone, Copy, Default)]
pub(crate) struct Selection {
    /// The number of items that are not selected.
    removed: usize,
    /// The number of items on all pages, if the selected ones are a single page.
    filtered: Option<usize>,
}

/// A JSON value in the order of a listing.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Missing,
    /// In thousandths.
    Number(i128),
    Text(String),
}

impl Listing {
    pub(crate) fn parse(request: &Request) -> Result<Self> {
        let paths = |name| -> Option<Vec<String>> {
            Some(request.parameter(name)?.split(',').take(limits::COLUMNS_MAX).map(str::to_owned).collect())
        };
        let page = request
            .parameter("page")
            .map(|page| parse_page(&page, request.parameter("page_size")))
            .transpose()?;
        let name = request.parameter("name").filter(|_| page.is_some()).map(|name| {
            let pattern = if request.flag("use_regex") { name } else { regex::escape(&name) };
            NameRegex::new(&format!("(?i){pattern}")).map_err(|error| {
                Failure::bad_request(format!("invalid regular expression in 'name': {error}"))
            })
        });
        let mut sort = paths("sort").unwrap_or_default();
        sort.extend(["vhost", "name"].map(str::to_owned));
        Ok(Self {
            page,
            name: name.transpose()?,
            contains: request.parameter("contains").map(|text| text.to_lowercase()),
            sort,
            is_reversed: request.flag("sort_reverse"),
            columns: paths("columns"),
        })
    }

    /// Selects the items that the response can contain, so that only those are measured and described. They are one
    /// page, unless the list is sorted by another member than those of the key. The name must be their only searched member.
    pub(crate) async fn select<'a, T>(
        &self,
        items: &'a [T],
        key: fn(&T) -> Key<'_>,
    ) -> Result<(Vec<&'a T>, Selection)> {
        let (positions, selection) = self.positions(&mut items.iter().map(key)).await?;
        Ok((positions.into_iter().map(|position| &items[position]).collect(), selection))
    }

    async fn positions(&self, keys: &mut dyn Iterator<Item = Key<'_>>) -> Result<(Vec<usize>, Selection)> {
        let (mut sorted, mut total, is_name_first) = (BTreeSet::new(), 0, self.sort[0] == "name");
        // Most keys arrive in order, and need no search.
        let mut in_order = Vec::new();
        yielding::for_each(keys, |(vhost, name)| {
            if self.passes(name, name.into_iter()) {
                let key = (if is_name_first { (name, vhost) } else { (vhost, name) }, total);
                if in_order.last() < Some(&key) {
                    in_order.push(key);
                } else {
                    sorted.insert(key);
                }
            }
            total += 1;
        })
        .await;
        // The last key of `in_order` is the highest of all.
        let (mut others, mut in_order) = (sorted.into_iter().peekable(), in_order.into_iter().peekable());
        let merged = std::iter::from_fn(|| {
            let next = in_order.peek()?;
            others.next_if(|other| other < next).or_else(|| in_order.next())
        });
        let mut positions = yielding::collect(merged.map(|(_, position)| position)).await;
        let is_sorted = self.sort.iter().all(|path| path == "vhost" || path == "name");
        let filtered = (is_sorted && self.page.is_some()).then_some(positions.len());
        if let Some(count) = filtered {
            let Range { start, end } = self.page_range(count)?;
            positions =
                positions[if self.is_reversed { count - end..count - start } else { start..end }].to_vec();
        }
        let removed = total - positions.len();
        Ok((positions, Selection { removed, filtered }))
    }

    /// Returns the positions of the requested page among `count` items.
    fn page_range(&self, count: usize) -> Result<Range<usize>> {
        let Some((page, size)) = self.page else { return Ok(0..count) };
        if page > count.div_ceil(size).max(1) {
            let reason = format!("Page out of range, page: {page} page size: {size}, len: {count}");
            return Err(Failure::new(400, "page_out_of_range", reason));
        }
        Ok((page - 1) * size..count.min(page * size))
    }

    fn passes<'a>(&self, name: Option<&str>, mut searched: impl Iterator<Item = &'a str>) -> bool {
        self.name.as_ref().zip(name).is_none_or(|(regex, name)| regex.is_match(name))
            && self.contains.as_ref().is_none_or(|text| searched.any(|it| it.to_lowercase().contains(text)))
    }

    /// Responds with one object.
    pub(crate) fn one(&self, item: Value) -> Response {
        Response::json(&self.select_columns(item))
    }

    /// Responds with a list.
    pub(crate) async fn all(&self, items: impl IntoIterator<Item = Value>) -> Result {
        self.respond(&mut items.into_iter(), Selection::default()).await
    }

    /// Responds with the descriptions of the result of [`Self::select`].
    pub(crate) async fn selected(
        &self,
        items: impl IntoIterator<Item = Value>,
        selection: Selection,
    ) -> Result {
        self.respond(&mut items.into_iter(), selection).await
    }

    /// Like [`Self::all`], but describes only the items that are needed, if their keys decide that.
    pub(crate) async fn described<T>(
        &self,
        items: &[T],
        key: fn(&T) -> Key<'_>,
        describe: &dyn Fn(&T) -> Value,
    ) -> Result {
        if self.contains.is_some() {
            return self.all(items.iter().map(describe)).await;
        }
        let (items, selection) = self.select(items, key).await?;
        self.selected(items.into_iter().map(describe), selection).await
    }

    async fn respond(&self, items: &mut dyn Iterator<Item = Value>, selection: Selection) -> Result {
        let (mut sorted, mut total) = (BTreeMap::new(), selection.removed);
        for item in items {
            total += 1;
            let searched = SEARCHED.iter().filter_map(|path| find(&item, path)?.as_str());
            if self.passes(item["name"].as_str(), searched) {
                let keys: Vec<_> = self.sort.iter().map(|path| sort_key(find(&item, path))).collect();
                sorted.insert((keys, total), self.select_columns(item).to_string());
            }
            reactor::yield_if_needed().await;
        }
        let mut rows = yielding::collect(sorted.into_values()).await;
        if self.is_reversed {
            rows.reverse();
        }
        let mut out = String::new();
        let Some((page, size)) = self.page else {
            write_array(&mut out, rows).await;
            return Ok(Response::new(200, out));
        };
        let (filtered, items) = match selection.filtered {
            Some(filtered) => (filtered, &rows[..]),
            None => (rows.len(), &rows[self.page_range(rows.len())?]),
        };
        out = open_object(&json!({
            "total_count": total, "filtered_count": filtered, "item_count": items.len(),
            "page": page, "page_size": size, "page_count": filtered.div_ceil(size),
        }));
        write_member(&mut out, "items", items).await;
        yielding::for_each(rows, drop).await;
        Ok(Response::new(200, out + "}"))
    }

    fn select_columns(&self, item: Value) -> Value {
        let Some(columns) = &self.columns else { return item };
        let mut selected = Value::Object(Map::new());
        for (path, value) in columns.iter().filter_map(|path| Some((path, find(&item, path)?))) {
            // `find` has shown that every parent is an object, so indexing cannot panic.
            *path.split('.').fold(&mut selected, |parent, key| &mut parent[key]) = value.clone();
        }
        selected
    }
}

fn parse_page(page: &str, size: Option<String>) -> Result<(usize, usize)> {
    let parsed = (page.parse(), size.as_deref().map_or(Ok(limits::PAGE_SIZE_DEFAULT), str::parse));
    if let (Ok(page @ 1..), Ok(size @ 1..=limits::PAGE_SIZE_MAX)) = parsed {
        return Ok((page, size));
    }
    let size = size.as_deref().unwrap_or("undefined");
    let reason = format!("Invalid pagination parameters: page number {page}, page size {size}");
    Err(Failure::new(400, "invalid_pagination_parameters", reason))
}

fn find<'a>(item: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(item, |parent, key| parent.get(key))
}

fn sort_key(value: Option<&Value>) -> SortKey {
    match value {
        None | Some(Value::Null) => SortKey::Missing,
        Some(Value::Number(number)) => SortKey::Number((number.as_f64().unwrap_or_default() * 1e3) as i128),
        Some(Value::String(text)) => SortKey::Text(text.clone()),
        Some(other) => SortKey::Text(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(query: &'static str) -> Result<Value> {
        let run = move || async move {
            let items = [("b", 10), ("a.x", 9), ("Ab", 100)]
                .map(|(name, rate)| json!({ "name": name, "in": { "rate": rate, "x": 1 } }));
            let request = Request { target: format!("/?{query}"), ..Request::default() };
            Ok(serde_json::from_slice(&Listing::parse(&request)?.all(items).await?.body).unwrap())
        };
        reactor::Builder::new("test").run(run).unwrap()
    }

    #[test]
    fn nested_members_sort_and_select() {
        let expected = json!([{ "in": { "rate": 100 } }, { "in": { "rate": 10 } }, { "in": { "rate": 9 } }]);
        assert_eq!(list("sort=in.rate&sort_reverse=true&columns=in.rate,name.x,none"), Ok(expected));
    }

    #[test]
    fn page_describes_only_its_items_and_equals_that_of_the_whole_list() {
        let run = || async {
            let items: Vec<_> = (0..25).map(|it| ((it % 3).to_string(), (it * 7 % 25).to_string())).collect();
            let count = std::cell::Cell::new(0);
            let describe = |(vhost, name): &(String, String)| {
                count.set(count.get() + 1);
                json!({ "vhost": vhost, "name": name, "length": name.len() })
            };
            for (query, described) in [
                ("page=2&page_size=4", 4),
                ("page=7&page_size=4&sort_reverse=true", 1),
                ("page=2&page_size=4&sort=name&sort_reverse=true&name=1", 4),
                ("page=1&name=none", 0),
                ("page=2&page_size=4&sort=length", 25),
            ] {
                let listing =
                    Listing::parse(&Request { target: format!("/?{query}"), ..Request::default() }).unwrap();
                let whole = listing.all(items.iter().map(describe)).await.unwrap();
                count.set(0);
                let page = listing
                    .described(&items, |(vhost, name)| (Some(vhost.as_str()), Some(name.as_str())), &describe)
                    .await
                    .unwrap();
                assert_eq!((page.body, count.get()), (whole.body, described), "{query}");
            }
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn name_filters_pages() {
        let expected = json!({
            "total_count": 3, "filtered_count": 2, "item_count": 1, "page": 2, "page_size": 1, "page_count": 2,
            "items": [{ "name": "a.x" }],
        });
        assert_eq!(list("page=2&page_size=1&name=^a.&use_regex=true&columns=name"), Ok(expected));
        assert_eq!(list("page=1&name=a.").unwrap()["filtered_count"], 1);
        assert_eq!(list("page=1&name=none").unwrap()["items"], json!([]));
        assert_eq!(list("page=2").unwrap_err().error, "page_out_of_range");
        assert_eq!(list("page=1&page_size=0").unwrap_err().error, "invalid_pagination_parameters");
    }
}
