//! Checks that the docs are consistent with the code.

use std::fs;
use std::path::Path;

use shoal_commands::{Flags, Spec};

const GUARANTEE_TESTS: &str = include_str!("guarantees.md");

/// Appends the contents of every Rust file under `dir` to `text`.
fn collect_sources(dir: &Path, text: &mut String) {
    for entry in fs::read_dir(dir).expect("directory should be readable") {
        let path = entry.expect("directory should be readable").path();
        if path.is_dir() {
            collect_sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&fs::read_to_string(&path).expect("source file should be UTF-8"));
        }
    }
}

/// Returns `true` if `word` looks like a test name: it is in snake case, has at least four parts,
/// and is not a metric name.
fn is_test_name(word: &str) -> bool {
    !word.starts_with("shoal_")
        && word.matches('_').count() >= 3
        && word
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

/// The sweep trains the release's profile, and code that it does not run is optimized for size.
#[test]
fn benchmark_sweep_has_every_command() {
    let words: Vec<_> = include_str!("../benches/redis/sweep.txt")
        .lines()
        .filter(|line| !line.starts_with("//") && !line.starts_with("given "))
        .flat_map(|row| row.split([' ', ',']))
        .collect();
    let missing: Vec<_> = Spec::all()
        .filter(|spec| !spec.flags.contains(Flags::INTERNAL))
        .map(|spec| spec.name)
        // The sweep compares with Redis 7.0, which has no `DELIFEQ`.
        .filter(|name| *name != "delifeq" && !words.contains(&name.to_uppercase().as_str()))
        .collect();
    assert!(missing.is_empty(), "sweep.txt lacks {missing:?}");
}

#[test]
fn systemd_template_unit_matches_the_single_node_unit() {
    let unit = |name| {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("deploy/systemd")
            .join(name);
        fs::read_to_string(path).expect("file should be readable")
    };
    let expected = unit("shoal.service")
        .replace("cache\n", "cache (%i)\n")
        .replace("shoal.toml", "%i.toml")
        .replace("=shoal/shoal", "=shoal/%i");
    assert_eq!(unit("shoal@.service"), expected);
}

#[test]
fn chart_and_openapi_document_have_the_workspace_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (text, expected) in [
        (
            include_str!("../deploy/helm/shoal/Chart.yaml"),
            format!("version: {version}\nappVersion: {version}\n"),
        ),
        (
            include_str!("../src/http/openapi.json"),
            format!(r#""version": "{version}""#),
        ),
    ] {
        assert!(
            text.contains(&expected),
            "{expected:?} is missing; run `make version`"
        );
    }
}

#[test]
fn workflows_pin_their_actions_and_have_one_destination_per_job() {
    let workflows = [
        include_str!("../.github/workflows/ci.yml"),
        include_str!("../.github/workflows/release.yml"),
    ];
    for line in workflows.into_iter().flat_map(str::lines) {
        if let Some((_, action)) = line.split_once("uses: ") {
            let revision = action.split(['@', ' ']).nth(1).unwrap_or_default();
            assert!(
                revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit()),
                "{line}"
            );
        }
        let writes = ["contents: write", "packages: write", "id-token: write"];
        assert!(
            writes.iter().filter(|write| line.contains(**write)).count() <= 1,
            "{line}"
        );
    }
}

#[test]
fn every_test_cited_in_the_docs_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut text = String::new();
    for dir in ["src", "tests"] {
        collect_sources(&root.join(dir), &mut text);
    }
    let names: Vec<&str> = GUARANTEE_TESTS
        .split('`')
        .filter(|word| is_test_name(word))
        .collect();
    assert!(names.len() > 20, "{names:?}");
    let missing: Vec<_> = names
        .iter()
        .filter(|name| !text.contains(&format!("fn {name}(")))
        .collect();
    assert!(
        missing.is_empty(),
        "docs cite tests that do not exist: {missing:?}"
    );
}

#[test]
fn every_guarantee_has_a_test() {
    let (promises, _) = include_str!("../docs/guarantees.md")
        .split_once("## What is not promised")
        .unwrap();
    for item in promises.split("\n- **").skip(1) {
        let promise = item.split("**").next().unwrap().trim_end_matches('.');
        assert!(
            GUARANTEE_TESTS.contains(&format!("**{promise}.**")),
            "tests/guarantees.md lacks {promise:?}"
        );
    }
}

#[test]
fn readmes_have_the_ratios_of_the_benchmarks() {
    let ratios = |page: &'static str| {
        page.split('×')
            .rev()
            .skip(1)
            .filter_map(|text| text.rsplit([' ', '*']).next())
    };
    let measured = Vec::from_iter(ratios(include_str!("../docs/benchmarks.md")).chain(["1"]));
    let stated = Vec::from_iter(ratios(include_str!("../README.md")));
    assert!(
        stated.len() > 5 && stated.iter().all(|ratio| measured.contains(ratio)),
        "{stated:?}"
    );
    assert_eq!(
        Vec::from_iter(ratios(include_str!("../README.zh-CN.md"))),
        stated
    );
}

#[test]
fn stated_limits_are_those_of_the_code() {
    let read = |path: String| {
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
    };

    for line in include_str!("constants.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        let words = Vec::from_iter(line.split_whitespace());
        let [file, name, page, phrase @ ..] = &words[..] else {
            panic!("incomplete line: {line}")
        };

        let source = read(format!("src/{file}.rs"));
        let (_, definition) = source.split_once(&format!("const {name}:")).expect(line);
        let phrase = phrase.join(" ").replace(
            "{}",
            &as_documented(name, definition.split(['=', ';']).nth(1).unwrap()),
        );

        let text = Vec::from_iter(read(format!("docs/{page}.md")).split_whitespace()).join(" ");
        assert!(
            text.contains(&phrase),
            "docs/{page}.md should say {phrase:?}"
        );
    }
}

/// Writes the value of a constant as the docs do. Most limits are private, so they are read from
/// the source.
fn as_documented(name: &str, expression: &str) -> String {
    let expression = expression.trim().trim_end_matches(')');
    let sizes = [(" << 10", "KiB"), (" << 20", "MiB"), (" * MIB", "MiB")];
    let times = [
        ("Duration::from_millis(", "ms"),
        ("Duration::from_secs(", "s"),
    ];
    match sizes
        .iter()
        .chain(&times)
        .find(|(syntax, _)| expression.contains(syntax))
    {
        Some((syntax, unit)) => format!("{} {unit}", expression.replace(syntax, "")),
        None if name.ends_with("_MS") => format!("{expression} ms").replace("_000 ms", " s"),
        None => expression.replace('_', ","),
    }
}

#[test]
fn doc_links_resolve_and_readme_is_short() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = [
        "README.md",
        "README.zh-CN.md",
        "CONTRIBUTING.md",
        "deploy/README.md",
        "tests/README.md",
        "tests/guarantees.md",
        "tests/simulation/README.md",
        "benches/README.md",
        "CHANGELOG.md",
    ]
    .map(|page| root.join(page))
    .to_vec();
    let docs = fs::read_dir(root.join("docs"))
        .expect("directory should be readable")
        .map(|entry| entry.expect("directory should be readable").path());
    pages.extend(docs.filter(|path| path.extension().is_some_and(|extension| extension == "md")));

    let read = |path: &Path| {
        fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    assert!(read(&pages[0]).lines().count() <= 150);

    for page in &pages {
        for link in read(page)
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            if link.starts_with("http") {
                continue;
            }

            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                page.clone()
            } else {
                page.parent()
                    .expect("page should have a parent directory")
                    .join(file)
            };
            assert!(
                target.exists(),
                "{} has a broken link to {link}",
                page.display()
            );

            // Converts a heading to an anchor the way GitHub does.
            let anchor = |line: &str| {
                let is_kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
                line.trim_start_matches('#')
                    .trim()
                    .to_lowercase()
                    .chars()
                    .filter(is_kept)
                    .collect::<String>()
                    .replace(' ', "-")
            };
            let has_heading = |text: String| {
                text.lines()
                    .filter(|line| line.starts_with('#'))
                    .any(|line| anchor(line) == heading)
            };
            assert!(
                heading.is_empty() || has_heading(read(&target)),
                "{} has a broken link to {link}",
                page.display()
            );
        }
    }
}
