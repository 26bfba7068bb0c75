//! Tests of the sandbox. `tests/compat/redis` compares conversions and libraries with a real Redis.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use shoal_commands::{Argument, Invocation, Reply};

use super::*;
use crate::budget::cpu_time;

const BYTES_MAX: usize = 4 << 20;
/// For the tests that are not about time, because an unoptimized engine is slow.
const AMPLE: Duration = Duration::from_secs(10);
const TIME_MAX: Duration = Duration::from_millis(50);

fn limit(cpu: Duration) -> TimeLimit {
    TimeLimit {
        cpu,
        wall: Duration::MAX,
        is_wanted: Arc::default(),
    }
}

fn run_in(
    vm: Vm,
    time: Duration,
    source: &str,
    arguments: &[&[u8]],
) -> (Result<String, Limit>, Vm) {
    let arguments = arguments
        .iter()
        .map(|bytes| Argument(Bytes::copy_from_slice(bytes)))
        .collect();
    let invocation = Invocation {
        source: source.to_owned().into(),
        arguments,
        ..Invocation::default()
    };
    let mut execution = Execution::new(vm, Arc::new(invocation));
    limit(time).start();
    execution.renew(1);
    let reply = execution.resume(Reply::Null).map(|step| match step {
        Step::Done(Reply::Encoded(bytes)) => String::from_utf8_lossy(&bytes)
            .trim_end()
            .replace("\r\n", " "),
        Step::Done(Reply::Error(error)) => error.to_string(),
        other => panic!("{other:?}"),
    });
    (reply, execution.into_vm())
}

fn run(source: &str, arguments: &[&[u8]]) -> String {
    run_in(Vm::new(BYTES_MAX), AMPLE, source, arguments)
        .0
        .unwrap()
}

#[test]
fn limits_cannot_be_caught() {
    let (memory, shared) = (
        Limit::Memory(BYTES_MAX),
        "local t = {('x'):rep(1e5)} for i = 1, 14 do t = {t, t} end",
    );
    for (body, limit) in [
        ("while true do end", Limit::Time),
        (
            "while true do pcall(function() while true do end end) end",
            Limit::Time,
        ),
        (
            "while true do redis.call('ping') for i = 1, 100 do end end",
            Limit::Time,
        ),
        (
            "string.find(('a'):rep(99), ('a*'):rep(30) .. 'b')",
            Limit::Time,
        ),
        (
            "local s, t = ('a'):rep(1e6), {} local u = {s .. 'a', s .. 'b'} for i = 1, 9000 do t[i] = u[i % 2 + 1] end table.sort(t)",
            Limit::Time,
        ),
        ("local s = 'x' while true do s = s .. s end", memory.clone()),
        (
            "local t = {} for i = 1, 1e9 do t[i] = {} end",
            memory.clone(),
        ),
        (
            "local s, t = ('0'):rep(1e6), {} for i = 1, 7000 do t[i] = s end math.max(unpack(t))",
            memory.clone(),
        ),
        ("string.rep('x', 1e9)", memory.clone()),
        (
            "cjson.decode('[' .. ('[],'):rep(2e5) .. '1]')",
            memory.clone(),
        ),
        (&format!("{shared} cjson.encode(t)"), memory.clone()),
        (&format!("{shared} cmsgpack.pack(t)"), memory.clone()),
        (
            "local s = ('x'):rep(1e6) redis.call('echo', s, s, s, s, s)",
            memory.clone(),
        ),
        (
            "local _ = ('a'):find(('a'):rep(257), 1, true)",
            Limit::Pattern,
        ),
        (
            "string.match(('a'):rep(1e6), '[' .. ('b'):rep(200) .. 'a]*')",
            Limit::Pattern,
        ),
    ] {
        for wrapper in [
            "BODY",
            "pcall(function() BODY end)",
            "xpcall(function() BODY end, type)",
        ] {
            let (source, time) = (
                wrapper.replace("BODY", body),
                if limit == Limit::Time {
                    TIME_MAX
                } else {
                    AMPLE
                },
            );

            let (result, mut vm) = run_in(Vm::new(BYTES_MAX), time, &source, &[]);
            assert_eq!(result, Err(limit.clone()), "{source}");
            if vm.reset() {
                assert_eq!(
                    run_in(vm, AMPLE, "return #('x'):rep(2e6)", &[]).0.unwrap(),
                    ":2000000",
                    "{source}"
                );
            }
        }
    }

    assert_eq!(
        run_in(
            Vm::new(BYTES_MAX),
            AMPLE,
            &format!("{shared} return t"),
            &[]
        )
        .0,
        Err(memory.clone())
    );
}

#[test]
fn time_limit_holds_without_a_loop_or_a_call() {
    run_straight_line_scripts(Duration::MAX);
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn script_without_a_loop_or_a_call_ends_soon_after_its_time_limit() {
    run_straight_line_scripts(2 * TIME_MAX);
}

/// Asserts that each of some expensive scripts hits the time limit, within `cpu_max`.
fn run_straight_line_scripts(cpu_max: Duration) {
    for (setup, step, count) in [
        ("local s, n = ('1'):rep(3e6)", "n=-s;", 13_000),
        (
            "local s, n = ('1'):rep(3e6)",
            &format!("n=s{};", "+s".repeat(200)),
            150,
        ),
        (
            "local s, n = ('x'):rep(1e6) local t = s .. 'y'",
            "n=s<t;",
            10_000,
        ),
        ("local s, n = ('x'):rep(1e5)", "n=s..s;", 9000),
        (
            "local t = {} for i = 1, 1000 do t[i] = 1e300 / 3 end",
            "table.concat(t)",
            4000,
        ),
    ] {
        for wrapper in ["BODY", "pcall(function() BODY end)"] {
            let source = wrapper.replace("BODY", &format!("{setup} {}", step.repeat(count)));
            let mut vm = Vm::new(BYTES_MAX);
            vm.check(&source.clone().into()).unwrap();

            let started = cpu_time();
            assert_eq!(
                run_in(vm, TIME_MAX, &source, &[]).0,
                Err(Limit::Time),
                "{step:.20}"
            );
            assert!(
                cpu_time() - started < cpu_max,
                "{step:.20}: {:?}",
                cpu_time() - started
            );
        }
    }
}

#[test]
fn script_cannot_turn_on_the_optimizer() {
    // The optimizer would evaluate this call, although there is no such function.
    let probe = "return typeof(1)";
    for start in [
        "--!optimize 2\n",
        "--!native\n",
        "#!lua\n--[[ ]] --!optimize 2\n",
    ] {
        let reply = run(&format!("{start}{probe}"), &[]);
        assert!(
            reply.contains("nonexistent global variable 'typeof'"),
            "{start}: {reply}"
        );
    }

    for attribute in [
        "@native",
        "@[native]",
        "local _ = `{@native function() end}`",
    ] {
        let reply = run(&format!("{attribute} local function f() end {probe}"), &[]);
        assert!(
            reply.starts_with("ERR Error compiling script") && reply.contains("'@'"),
            "{reply}"
        );
    }

    assert_eq!(
        run("--!native @\nreturn '@native' .. [[$@]]", &[]),
        "$9 @native$@"
    );
}

#[test]
fn number_has_the_same_text_everywhere() {
    let source = "local n = tonumber(ARGV[1])
        return {ok = table.concat({tostring(n), n .. '', ('%s'):format(n), n, string.rep(n, 1)}, ' ')}";
    for (number, text) in [
        ("1800000000123456", "1.8000000001235e+15"),
        ("434.99999999999994", "435"),
        ("-0", "-0"),
    ] {
        assert_eq!(
            run(source, &[number.as_bytes()]),
            format!("+{}", [text; 5].join(" "))
        );
    }
}

#[test]
fn script_sees_no_address() {
    // Addresses in user space have at most 48 bits.
    let source = "for _, value in ipairs({{}, {}, type, function() end}) do
          if not tostring(value):find('0x0000') then return 1 end
        end";
    assert_eq!(run(source, &[]), ":1");
}

#[test]
fn deep_recursion_is_an_error() {
    for source in [
        "return unpack({1, 2, 3}, 0, 2147483647)",
        "local function f() return 1 + f() end return f()",
        "local function f() return (('x'):gsub('.', f)) end return f()",
        "return cjson.decode(('['):rep(1e5))",
        "local t = {} t.t = t return cjson.encode(t)",
        "return cmsgpack.unpack(('\\145'):rep(1e5))",
        &format!("return {}", "(".repeat(60_000)),
        &format!("return {}", "{".repeat(60_000)),
        &format!("return 1{}", "+1".repeat(30_000)),
        &format!("return a{}", ".a".repeat(30_000)),
        &format!("return a{}", "()".repeat(30_000)),
        &"return function() ".repeat(3000),
        &format!(
            "return {}a{}",
            "(".repeat(35),
            format!("{})", ".a".repeat(900)).repeat(35)
        ),
        &format!(
            "return {}a{}",
            "(".repeat(35),
            format!("{})", "()".repeat(900)).repeat(35)
        ),
        &"do ".repeat(20_000),
        &format!("local a: {}", "{".repeat(60_000)),
    ] {
        let reply = run(source, &[]);
        assert!(reply.starts_with("ERR"), "{source:.80}: {reply:.80}");
    }
}

#[test]
fn script_reaches_only_frozen_tables_and_listed_globals() {
    let source = "local names = {}
        for name, value in pairs(_G) do
          if type(value) ~= 'table' or pcall(rawset, value, 1, 1) then names[#names + 1] = name end
        end
        assert(not pcall(rawset, getmetatable(''), 1, 1) and not pcall(rawset, getmetatable(_G), 1, 1))
        assert(getmetatable('').__index == string)
        table.sort(names)
        return {ok = table.concat(names, ' ')}";
    assert_eq!(
        run(source, &[]),
        "+ARGV KEYS _VERSION assert error getmetatable ipairs next pairs pcall rawequal rawget rawset select \
         setmetatable tonumber tostring type unpack xpcall"
    );
    let bytecode = mlua::chunk::Compiler::new().compile("return 1").unwrap();
    assert!(Vm::new(BYTES_MAX).check(&bytecode.into()).is_err());
}

#[test]
fn settings_do_not_reach_the_next_script() {
    let probe = "return {cjson.encode(1/3), false, math.random(1e9), KEYS[1]}";
    let change =
        "cjson.encode_number_precision(2) redis.setresp(3) math.randomseed(7) KEYS[1] = 'x'";
    let (_, mut vm) = run_in(Vm::new(BYTES_MAX), AMPLE, change, &[]);

    assert!(vm.reset());
    assert_eq!(run_in(vm, AMPLE, probe, &[]).0, Ok(run(probe, &[])));
}

// `PROPTEST_CASES=1000000` makes these a fuzzing run.
/// Redis 7.2.4 passes `1e+8`, which is no integer. Earlier and later releases pass the digits.
#[test]
fn round_number_is_passed_as_an_integer() {
    assert_eq!(run("return redis.call('echo', 1e8)", &[]), "$9 100000000");
}

proptest! {
    #[test]
    fn decoders_accept_or_reject_any_input(
        json in r#"(\[|\]|\{|\}|,|:|"|"a"|\\|\\u|d83d|de00|-|1|\.|e|null| ){0,12}"#,
        layout in "([bBhHlLTiIfdxcs<>! ][0-9]{0,2}){0,5}",
        data in vec(any::<u8>(), 0..40),
    ) {
        let source = "local is_json, value = pcall(cjson.decode, ARGV[1])
            if is_json then pcall(cjson.encode, value) end
            pcall(cjson.decode, ARGV[3])
            pcall(function() cmsgpack.pack(cmsgpack.unpack_one(ARGV[3])) cmsgpack.unpack(ARGV[3]) end)
            pcall(function() struct.pack(ARGV[2], struct.unpack(ARGV[2], ARGV[3])) struct.size(ARGV[2]) end)
            return 1";
        prop_assert_eq!(run(source, &[json.as_bytes(), layout.as_bytes(), &data]), ":1");
    }

    #[test]
    fn values_survive_a_round_trip(bytes in vec(any::<u8>(), 0..300), number in prop_oneof![any::<f64>(), -1e18..1e18, -1.0..1.0]) {
        let source = "local s, n = ARGV[1], struct.unpack('d', ARGV[2])
            assert(cjson.decode(cjson.encode({[s] = {s}}))[s][1] == s)
            assert(cmsgpack.unpack(cmsgpack.pack({[s] = {n}}))[s][1] == n)
            assert(struct.unpack('>Hc0', struct.pack('>Hc0', #s, s)) == s)
            assert(n == 0 or cjson.encode(n) == tostring(n) and tonumber(redis.call('echo', n)) == n)
            return 1";
        prop_assert_eq!(run(source, &[&bytes, &number.to_le_bytes()]), ":1");
    }
}

#[test]
fn garbage_of_many_commands_does_not_count_against_the_memory_limit() {
    let source = "local keys = {} for i = 1, 25000 do keys[i] = 'entry:' .. i end
        for _ = 1, 2 do for _, key in ipairs(keys) do redis.call('keys', key) end end";
    let invocation = Invocation {
        source: source.into(),
        ..Invocation::default()
    };
    let mut execution = Execution::new(Vm::new(BYTES_MAX), Arc::new(invocation));
    for _ in 0..50_000 {
        limit(AMPLE).start();
        execution.renew(1);
        assert_matches!(execution.resume(Reply::Null).unwrap(), Step::Request(_));
    }
}

#[test]
fn long_script_gives_way_to_others() {
    let wanted = TimeLimit {
        is_wanted: Arc::new(true.into()),
        ..limit(AMPLE)
    };
    for limit in [
        wanted,
        TimeLimit {
            wall: TIME_MAX,
            ..limit(AMPLE)
        },
    ] {
        let invocation = Invocation {
            source: "while true do end".into(),
            ..Invocation::default()
        };
        let mut execution = Execution::new(Vm::new(BYTES_MAX), Arc::new(invocation));
        limit.start();
        assert_eq!(execution.resume(Reply::Null).unwrap_err(), Limit::Overload);
    }
}

#[test]
fn restricted_state_refuses_long_steps_until_it_is_reset() {
    for source in [
        "return #('x'):rep(2e6)",
        "return ('a'):rep(1e4):find(('b'):rep(200), 1, true)",
        "local s = ('0'):rep(3e5) return math.max(s, s, s, s)",
    ] {
        let mut vm = Vm::new(BYTES_MAX);
        vm.restrict();
        let (result, mut vm) = run_in(vm, AMPLE, source, &[]);
        assert!(result.is_err() && vm.reset(), "{source}");
        assert!(run_in(vm, AMPLE, source, &[]).0.is_ok(), "{source}");
    }
}
