-- Builds the globals that scripts see, and the function that runs a script.
--
-- Invariant: a script can reach only what this file lists, and every table that it can reach from there is frozen.
-- Lists of values go to native code as tables, so that they stay within the memory limit.

local native = ...
local pack, yield = table.pack, coroutine.yield
local find, format, sub = string.find, string.format, string.sub

local PATTERN_BYTES_MAX = 256
-- The engine cannot be interrupted while it repeats a set, which takes the set's length for each byte.
local SET_STEPS_MAX = 2 ^ 25
-- The same limit as in Lua 5.1.
local UNPACKED_MAX = 8000
local ARGUMENT_BYTES_MAX = 2 ^ 24
-- Replaces `SET_STEPS_MAX` and `ARGUMENT_BYTES_MAX` in a restricted state, and applies to every pattern.
local RESTRICTED_STEPS_MAX = 2 ^ 20
local CONCATENATED_MAX = 4096
local LOG_BYTES_MAX = 1024
local JSON_DEFAULTS = table.freeze({
  encode_max_depth = 1000,
  decode_max_depth = 1000,
  encode_number_precision = 14,
  encode_keep_buffer = true,
  encode_invalid_numbers = false,
  decode_invalid_numbers = true,
  sparse_convert = false,
  sparse_ratio = 2,
  sparse_safe = 10,
})

-- The settings that a script can change. `run` resets them.
local protocol, json
local is_restricted

local function pick(library, names)
  local picked = {}
  for name in string.gmatch(names, "%S+") do
    picked[name] = assert(library[name])
  end
  return picked
end

local env = pick(_G, "assert error getmetatable ipairs next pairs rawequal rawget rawset select setmetatable tonumber tostring type")
env._G, env._VERSION = env, "Lua 5.1"

-- Errors

-- Turns the errors of native functions into strings, and makes a failed allocation final.
local function caught(err)
  if err == "not enough memory" or err == "error in error handling" then
    native.exceed("memory")
  end
  return if type(err) == "userdata" then native.describe(err) else err
end

local function error_field(err)
  local message = type(err) == "table" and rawget(err, "err")
  return type(message) == "string" and message
end

local function as_message(err)
  return error_field(err) or err
end

local function handled(handler, is_ok, ...)
  if is_ok then
    return true, ...
  end
  return false, (handler(caught((...))))
end

function env.pcall(...)
  return handled(as_message, pcall(...))
end

function env.xpcall(body, handler)
  return handled(handler, pcall(body))
end

-- The standard libraries

function env.unpack(list, first, last)
  if (last or rawlen(list)) - (first or 1) >= UNPACKED_MAX then
    error("too many results to unpack", 2)
  end
  return unpack(list, first, last)
end

env.math = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min modf
  pi pow rad sin sinh sqrt tan tanh]])
env.math.mod = math.fmod
env.math.random, env.math.randomseed = native.random, native.random_seed

env.string = pick(string, "byte char format len lower rep reverse sub upper")
for name, search in pick(string, "find gmatch gsub match") do
  local has_start = name == "find" or name == "match"
  env.string[name] = function(text, pattern, third, fourth)
    if type(pattern) == "string" then
      local steps = if type(text) == "string" then #text * #pattern else 0
      local is_slow = if is_restricted then steps > RESTRICTED_STEPS_MAX else steps > SET_STEPS_MAX and find(pattern, "[", 1, true)
      if #pattern > PATTERN_BYTES_MAX or is_slow then
        native.exceed("pattern")
      end
    end
    -- Lua 5.1 searches from the end of the string if the start is beyond it.
    if has_start and third and type(text) == "string" and (tonumber(third) or 0) > #text then
      third = #text + 1
    end
    return search(text, pattern, third, fourth)
  end
end
env.string.gfind = env.string.gmatch

-- Lua 5.1 lets a replacement escape any character.
local checked_gsub = env.string.gsub
function env.string.gsub(text, pattern, replacement, count)
  if type(replacement) == "string" then
    replacement = string.gsub(replacement, "%%(%D)", function(escaped)
      return escaped ~= "%" and escaped
    end)
  end
  return checked_gsub(text, pattern, replacement, count)
end

-- These parse any number of strings as numbers without a check of the time, and a long one can be passed many times.
for name, library in { max = env.math, min = env.math, char = env.string, format = env.string } do
  local unchecked = library[name]
  library[name] = function(...)
    local bytes = 0
    for _, value in { ... } do
      bytes += if type(value) == "string" then #value else 0
    end
    if bytes > (if is_restricted then RESTRICTED_STEPS_MAX else ARGUMENT_BYTES_MAX) then
      native.exceed("memory")
    end
    return unchecked(...)
  end
end

env.table = pick(table, "getn insert maxn remove")

-- The engine checks the time only in Lua functions, so native code must not loop for long by itself.
function env.table.concat(list, separator, first, last)
  first, last = first or 1, last or rawlen(list)
  if last - first < CONCATENATED_MAX then
    return table.concat(list, separator, first, last)
  end
  local parts = {}
  for start = first, last, CONCATENATED_MAX do
    table.insert(parts, table.concat(list, separator, start, math.min(start + CONCATENATED_MAX - 1, last)))
  end
  return table.concat(parts, separator)
end

function env.table.sort(list, is_less)
  table.sort(list, function(left, right)
    return if is_less then is_less(left, right) else left < right
  end)
end

for name, iterate in { foreach = pairs, foreachi = ipairs } do
  env.table[name] = function(list, visit)
    for key, value in iterate(list) do
      local result = visit(key, value)
      if result ~= nil then
        return result
      end
    end
  end
end

-- redis

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.2.4", REDIS_VERSION_NUM = 0x070204,
}
env.redis = redis

function redis.pcall(...)
  return (yield(pack(...), protocol))
end

function redis.call(...)
  local reply = yield(pack(...), protocol)
  if type(reply) == "table" and error_field(reply) then
    error(reply)
  end
  return reply
end

function redis.status_reply(text)
  return if type(text) == "string" then { ok = text } else { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(text)
  if type(text) ~= "string" then
    return redis.status_reply(text)
  end
  text = string.gsub(text, "^%-", "")
  return { err = if find(text, " ", 1, true) then text else "ERR " .. text }
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then
    error("wrong number of arguments", 0)
  end
  local text = ...
  return native.sha1(if type(text) == "string" or type(text) == "number" then tostring(text) else "")
end

function redis.log(level, ...)
  if select("#", ...) == 0 then
    error("redis.log() requires two arguments or more.", 0)
  elseif type(level) ~= "number" or level < redis.LOG_DEBUG or level > redis.LOG_WARNING then
    error("Invalid debug level.", 0)
  elseif level >= redis.LOG_NOTICE then
    local words = pack(...)
    for index = 1, words.n do
      words[index] = tostring(words[index])
    end
    native.log(sub(table.concat(words, " "), 1, LOG_BYTES_MAX))
  end
end

function redis.setresp(version)
  version = tonumber(version)
  if version ~= 2 and version ~= 3 then
    error("RESP version must be 2 or 3.", 0)
  end
  protocol = version
end

-- Replicas always receive all effects of a script.
function redis.replicate_commands()
  return true
end

function redis.set_repl() end

-- bit, with the signed 32-bit results of LuaBitOp (https://bitop.luajit.org/semantics.html)

local function tobit(number)
  -- Adding this constant rounds to the nearest even integer.
  local rounder = 2 ^ 52 + 2 ^ 51
  return (number + rounder - rounder + 2 ^ 31) % 2 ^ 32 - 2 ^ 31
end

env.bit = { tobit = tobit }
for name, combine in pick(bit32, "band bor bxor") do
  env.bit[name] = function(first, ...)
    local result, rest = tobit(first), pack(...)
    for index = 1, rest.n do
      result = combine(result, tobit(rest[index]))
    end
    return tobit(result)
  end
end
for name, change in { bnot = bit32.bnot, bswap = bit32.byteswap } do
  env.bit[name] = function(number)
    return tobit(change(tobit(number)))
  end
end
for name, shift in { lshift = "lshift", rshift = "rshift", arshift = "arshift", rol = "lrotate", ror = "rrotate" } do
  env.bit[name] = function(number, places)
    return tobit(bit32[shift](tobit(number), tobit(places) % 32))
  end
end

function env.bit.tohex(number, digits)
  digits = tobit(digits or 8)
  return sub(format(if digits < 0 then "%08X" else "%08x", tobit(number) % 2 ^ 32), 9 - math.min(math.abs(digits), 8))
end

-- cjson

local function configure(name, value)
  if value ~= nil then
    json = table.clone(json)
    json[name] = if value == "on" or value == "off" then value == "on" else value
  end
  return json[name]
end

env.cjson = { null = native.json_null() }
for name in JSON_DEFAULTS do
  if not find(name, "^sparse") then
    env.cjson[name] = function(value)
      return configure(name, value)
    end
  end
end

function env.cjson.encode_sparse_array(convert, ratio, safe)
  return configure("sparse_convert", convert), configure("sparse_ratio", ratio), configure("sparse_safe", safe)
end

function env.cjson.encode(value)
  return native.json_encode(value, json)
end

function env.cjson.decode(text)
  return native.json_decode(text, json)
end

-- cmsgpack

env.cmsgpack = {}

function env.cmsgpack.pack(...)
  return native.msgpack_pack(pack(...))
end

function env.cmsgpack.unpack_limit(data, limit, offset)
  local values, count, next_offset = native.msgpack_unpack(data, limit, offset or 0)
  return next_offset, env.unpack(values, 1, count)
end

function env.cmsgpack.unpack_one(data, offset)
  return env.cmsgpack.unpack_limit(data, 1, offset)
end

function env.cmsgpack.unpack(data)
  return select(2, env.cmsgpack.unpack_limit(data, UNPACKED_MAX + 1))
end

-- struct

env.struct = {}

function env.struct.pack(layout, ...)
  return native.struct_pack(layout, { ... })
end

function env.struct.unpack(layout, data, position)
  return env.unpack(native.struct_unpack(layout, data, position or 1))
end

function env.struct.size(layout)
  return native.struct_size(layout)
end

-- The sandbox

getmetatable("").__index = env.string
table.freeze(getmetatable(""))
setmetatable(env, table.freeze({
  __index = function(_, name)
    error(format("Script attempted to access nonexistent global variable '%s'", tostring(name)), 2)
  end,
}))
for _, value in pairs(env) do
  if type(value) == "table" then
    table.freeze(value)
  end
end

-- Returns the script's result and the protocol that it has chosen. After an error, returns its message instead of the
-- result, and also its line.
local function run(script, restricted)
  protocol, json, is_restricted = 2, JSON_DEFAULTS, restricted
  local line = 0
  local is_ok, result = xpcall(script, function(err)
    for level = 8, 2, -1 do
      local source, at = debug.info(level, "sl")
      line = if source == "user_script" then at else line
    end
    return err
  end)
  if is_ok then
    return result, protocol
  end
  result = caught(result)
  return error_field(result) or "ERR " .. (if type(result) == "table" then "unknown error" else tostring(result)), protocol, line
end

return env, run
