//! The table of API routes. A test compares the table with `openapi.json`.

use hyper::Method;

/// The code that answers a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApiHandler {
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
    /// The value of the `Allow` header.
    pub(super) allow: &'static str,
    /// The query parameters of each method. `HEAD` takes those of `GET`.
    operations: &'static [(Method, &'static [&'static str])],
}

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

static ROUTES: &[RouteSpec] = &[
    RouteSpec {
        template: "/v1/files/{volume}/{path}",
        handler: ApiHandler::Files,
        allow: "GET, HEAD, PUT, POST, DELETE",
        operations: &[
            (Method::GET, FILE_READ),
            (Method::PUT, &["consistency", "timeout", "subpath"]),
            (Method::POST, FILE_ACTION),
            (
                Method::DELETE,
                &["consistency", "timeout", "subpath", "recursive"],
            ),
        ],
    },
    RouteSpec {
        template: "/v1/locate/{volume}/{path}",
        handler: ApiHandler::Locate,
        allow: "GET, HEAD",
        operations: &[(Method::GET, &["subpath"])],
    },
    RouteSpec {
        template: "/v1/objects",
        handler: ApiHandler::Objects,
        allow: "GET, HEAD, PUT, POST",
        operations: &[
            (Method::GET, OBJECT_LISTING),
            (Method::PUT, OBJECT_ACCESS),
            (Method::POST, OBJECT_ACCESS),
        ],
    },
    RouteSpec {
        template: "/v1/objects/{id}",
        handler: ApiHandler::Objects,
        allow: "GET, HEAD, PUT, POST, DELETE",
        operations: &[
            (Method::GET, OBJECT_ACCESS),
            (Method::PUT, OBJECT_ACCESS),
            (Method::POST, OBJECT_ACCESS),
            (Method::DELETE, OBJECT_ACCESS),
        ],
    },
    RouteSpec {
        template: "/v1/events",
        handler: ApiHandler::Events,
        allow: "GET, HEAD",
        operations: &[(Method::GET, &["volume", "path", "members", "since"])],
    },
    RouteSpec {
        template: "/v1/health",
        handler: ApiHandler::Health,
        allow: "GET, HEAD",
        operations: &[(Method::GET, &[])],
    },
    RouteSpec {
        template: "/v1/hooks/{volume}",
        handler: ApiHandler::Hooks,
        allow: "POST",
        operations: &[(Method::POST, &[])],
    },
    RouteSpec {
        template: "/metrics",
        handler: ApiHandler::Metrics,
        allow: "GET, HEAD",
        operations: &[(Method::GET, &[])],
    },
    RouteSpec {
        template: "/v1/openapi.json",
        handler: ApiHandler::OpenApi,
        allow: "GET, HEAD",
        operations: &[(Method::GET, &[])],
    },
];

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
            Method::HEAD => &Method::GET,
            _ => method,
        };
        let found = self.operations.iter().find(|(known, _)| known == method);
        found.map(|(_, parameters)| *parameters)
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
            for (method, operation) in methods.filter(|(_, it)| it.get("responses").is_some()) {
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
            let allowed: Vec<Method> = route.allow.split(", ").flat_map(str::parse).collect();
            assert!(route.operations.iter().all(|(m, _)| allowed.contains(m)));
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
