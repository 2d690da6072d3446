//! The table of API routes. A test compares the table with `openapi.json`.

use hyper::Method;

/// The code that answers a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApiHandler {
    Batch,
    Events,
    Health,
    Hooks,
    Metrics,
    OpenApi,
    Files,
    Locate,
    Objects,
}

/// A route with its methods.
#[derive(Debug)]
pub(super) struct RouteSpec {
    /// The path as in OpenAPI. The first `{` starts a part that matches anything.
    pub(super) template: &'static str,
    pub(super) handler: ApiHandler,
    operations: RouteOperations,
}

/// The methods of a route, each with its query parameters. `HEAD` takes those of `GET`.
type RouteOperations = &'static [(&'static str, &'static [&'static str])];

const FILE_READ: &[&str] = &[
    "consistency",
    "timeout",
    "subpath",
    "at",
    "prefix",
    "after",
    "limit",
    "recursive",
    "keys-only",
];
const FILE_ACTION: &[&str] = &[
    "consistency",
    "timeout",
    "subpath",
    "mkdir",
    "rename-to",
    "copy-to",
    "overwrite",
];
const FILE_DELETE: &[&str] = &["consistency", "timeout", "subpath", "recursive"];
const OBJECT_LISTING: &[&str] = &[
    "consistency",
    "timeout",
    "volume",
    "prefix",
    "after",
    "limit",
    "keys-only",
];
const OBJECT_ACCESS: &[&str] = &["consistency", "timeout", "volume"];

const FILES: RouteOperations = &[
    ("GET", FILE_READ),
    ("PUT", &["consistency", "timeout", "subpath"]),
    ("POST", FILE_ACTION),
    ("DELETE", FILE_DELETE),
];
const OBJECTS: RouteOperations = &[
    ("GET", OBJECT_LISTING),
    ("PUT", OBJECT_ACCESS),
    ("POST", OBJECT_ACCESS),
];
const OBJECT: RouteOperations = &[
    ("GET", OBJECT_ACCESS),
    ("PUT", OBJECT_ACCESS),
    ("POST", OBJECT_ACCESS),
    ("DELETE", OBJECT_ACCESS),
];
const BATCH: RouteOperations = &[("POST", &["consistency", "timeout"])];
const LOCATE: RouteOperations = &[("GET", &["subpath"])];
const EVENTS: RouteOperations = &[("GET", &["volume", "path", "members", "since"])];

static ROUTES: &[RouteSpec] = &[
    route("/v1/files/{volume}/{path}", ApiHandler::Files, FILES),
    route("/v1/batch/{volume}", ApiHandler::Batch, BATCH),
    route("/v1/locate/{volume}/{path}", ApiHandler::Locate, LOCATE),
    route("/v1/objects", ApiHandler::Objects, OBJECTS),
    route("/v1/objects/{id}", ApiHandler::Objects, OBJECT),
    route("/v1/events", ApiHandler::Events, EVENTS),
    route("/v1/health", ApiHandler::Health, &[("GET", &[])]),
    route("/v1/hooks/{volume}", ApiHandler::Hooks, &[("POST", &[])]),
    route("/metrics", ApiHandler::Metrics, &[("GET", &[])]),
    route("/v1/openapi.json", ApiHandler::OpenApi, &[("GET", &[])]),
];

const fn route(
    template: &'static str,
    handler: ApiHandler,
    operations: RouteOperations,
) -> RouteSpec {
    RouteSpec {
        template,
        handler,
        operations,
    }
}

/// Returns the route of a request path.
pub(super) fn find(path: &str) -> Option<&'static RouteSpec> {
    ROUTES.iter().find(|route| route.rest_of(path).is_some())
}

impl RouteSpec {
    /// Returns the part of `path` that the template leaves open, or `None` if `path` does not match.
    pub(super) fn rest_of<'a>(&self, path: &'a str) -> Option<&'a str> {
        match self.template.split_once('{') {
            Some((prefix, _)) => path.strip_prefix(prefix),
            None => matches!(path.strip_prefix(self.template), Some("" | "/")).then_some(""),
        }
    }

    /// Returns the query parameters of a method, or `None` if the route lacks the method.
    pub(super) fn parameters_of(&self, method: &Method) -> Option<&'static [&'static str]> {
        let method = match *method {
            Method::HEAD => "GET",
            _ => method.as_str(),
        };
        let found = self.operations.iter().find(|(known, _)| *known == method);
        found.map(|(_, parameters)| *parameters)
    }

    /// Returns the value of the `Allow` header.
    pub(super) fn allow(&self) -> String {
        let methods: Vec<_> = self.operations.iter().map(|(method, _)| *method).collect();
        methods.join(", ").replace("GET", "GET, HEAD")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde_json::Value;

    use super::*;

    type QueryNamesByOperation = BTreeMap<(String, String), BTreeSet<String>>;

    fn described() -> QueryNamesByOperation {
        let api: Value = serde_json::from_str(super::super::OPENAPI).expect("valid JSON");
        let query_name = |parameter: &Value| {
            let target = parameter["$ref"].as_str().map(|to| api.pointer(&to[1..]));
            let parameter = target.map_or(parameter, |found| found.expect("a known reference"));
            let name = parameter["name"].as_str().expect("a name");
            (parameter["in"] == "query").then(|| name.to_owned())
        };
        let mut all = QueryNamesByOperation::new();
        for (path, item) in api["paths"].as_object().expect("paths") {
            let shared = item["parameters"].as_array().into_iter().flatten();
            let methods = item.as_object().expect("a path item").iter();
            for (method, operation) in methods.filter(|(_, entry)| entry.get("responses").is_some())
            {
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let names = parameters
                    .chain(shared.clone())
                    .filter_map(query_name)
                    .collect();
                all.insert((path.clone(), method.to_uppercase()), names);
            }
        }
        all
    }

    #[test]
    fn openapi_describes_exactly_the_routes() {
        let mut described = described();
        // The port answers these routes before the API gateway.
        for path in ["/v1/node", "/v1/status"] {
            assert!(described.remove(&(path.into(), "GET".into())).is_some());
        }

        let mut served = QueryNamesByOperation::new();
        for route in ROUTES {
            let allowed: Vec<Method> = route.allow().split(", ").flat_map(str::parse).collect();
            assert_eq!(
                allowed.contains(&Method::GET),
                allowed.contains(&Method::HEAD)
            );
            for method in allowed {
                let names = route.parameters_of(&method).expect("an allowed method");
                let key = (route.template.to_owned(), method.to_string());
                if method != Method::HEAD || described.contains_key(&key) {
                    served.insert(key, names.iter().map(|name| (*name).to_owned()).collect());
                }
            }
        }
        assert_eq!(described, served);
    }
}
