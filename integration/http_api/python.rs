//! Python's `requests`, and a client generated from the node's OpenAPI description.

use std::path::{Path, PathBuf};
use std::process::Command;

use harness::{TestCluster, run, tool};

use harness::curl::CurlClient;

#[needs::fuse]
#[needs::programs("openapi-python-client")]
#[test]
fn requests_and_a_generated_client_use_the_api() {
    let lab = TestCluster::new();
    let [a, _b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let client = CurlClient::writer(&a);
    let description = client.get("/v1/openapi.json").expect(200).body;
    std::fs::write(lab.path("openapi.json"), description).expect("written");
    let generator = tool("openapi-python-client")
        .canonicalize()
        .expect("installed");
    let programs: PathBuf = generator.parent().expect("a directory").into();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("integration/http_api/clients.py");
    let python_tool = |name: &str| {
        let mut command = Command::new(programs.join(name));
        command
            .env("PATH", &programs)
            .env("no_proxy", "*")
            .current_dir(lab.path(""));
        command
    };
    run(python_tool("ruff").arg("check").arg(&script));
    run(python_tool("openapi-python-client")
        .args(["generate", "--meta=none", "--fail-on-warning"])
        .args(["--path=openapi.json", "--output-path=generated"]));
    let url = format!("http://{}", client.address);
    run(python_tool("python")
        .env("PYTHONPATH", ".")
        .arg(script)
        .args([&url, &client.token]));
    assert_eq!(
        [a.read("from/requests"), a.read("from/generated")],
        ["one two", "three"]
    );
}
