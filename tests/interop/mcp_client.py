"""Tests `mesh mcp` with the official MCP client, on the old and the current protocol version.

Usage: mcp_client.py MESH, in the directory of a running mesh. The mesh and its module `stock` are
defined in crates/mesh-cli/tests/program/deployment/client.
"""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

from mcp import Client, MCPError, StdioServerParameters

MESH = sys.argv[1]
ENV = {"XDG_CONFIG_HOME": os.environ["XDG_CONFIG_HOME"]}
MAX_CONCURRENT_CALLS = 64
LONG_NAME = "x" * 63


def mesh(arguments):
    subprocess.run([MESH, *arguments.split()], env=ENV, check=True, stdout=sys.stderr, timeout=60)


def edit(path, old, new):
    text = Path(path).read_text()
    assert old in text, text
    Path(path).write_text(text.replace(old, new))


async def list_tools(client):
    return {tool.name: tool for tool in (await client.list_tools()).tools}


async def assert_call_fails(client, name, *parts):
    result = await client.call_tool(name)
    assert result.is_error and all(part in result.content[0].text for part in parts), result


async def check_listing(client):
    tools = await list_tools(client)
    assert list(tools) == [f"stock_{name}" for name in ("count", "echo", "fail", "hang", "idle")]
    count, echo = tools["stock_count"], tools["stock_echo"]
    assert count.input_schema == {"type": "object", "properties": {"article": {"type": "string"}}}
    assert count.description.endswith('articles.\n\nOutput schema: {"type":"object"}'), count
    assert echo.input_schema == {"type": "object", "properties": {}}
    assert (echo.title, echo.description) == ("stock.echo", "Returns its input.")
    assert (count.annotations.idempotent_hint, echo.annotations.idempotent_hint) == (True, False)


async def check_calls(client):
    inputs = [{"number": number, "text": "é\n"} for number in range(20)]
    results = await asyncio.gather(*(client.call_tool("stock_echo", input) for input in inputs))
    assert [result.structured_content for result in results] == inputs
    assert [json.loads(result.content[0].text) for result in results] == inputs
    await assert_call_fails(client, "stock_fail", "STOCK.EMPTY", "sold out", '"missing":2')
    await assert_call_fails(client, "stock_hang", "timed out after 1s")
    await assert_call_fails(client, "stock_restock", "denied")
    await assert_call_fails(client, "stock.*", "unknown tool")


async def check_limit_and_cancellation(client):
    calls = [client.call_tool("stock_idle") for _ in range(MAX_CONCURRENT_CALLS + 1)]
    calls = [asyncio.create_task(call) for call in calls]
    (refused,), waiting = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    assert "too many concurrent calls" in refused.result().content[0].text, refused
    # Cancelling one call makes room for another, while the rest are still waiting.
    waiting.pop().cancel()
    while (await client.call_tool("stock_count")).is_error:
        pass
    assert all(call.cancel() for call in waiting)


def change_permissions():
    # The new tool's schema is malformed, and its output is not an object.
    schemas = "input = { required = 'a', properties.a = 'string' }, output.type = 'array'"
    tool = f"{{ name = '{LONG_NAME}', description = 'New.', {schemas} }},"
    edit("modules/stock.toml", "tools = [", f"tools = [{tool}")
    edit("mesh.toml", "stock.echo", f"stock.{LONG_NAME}")
    mesh("apply --yes")


async def check_changed_permissions(client, changes):
    digest = hashlib.sha256(f"stock.{LONG_NAME}".encode()).hexdigest()
    name = f"stock__{LONG_NAME[:29]}-{digest[:16]}"
    await anext(changes)
    tools = await list_tools(client)
    assert "stock_echo" not in tools, tools
    assert tools[name].input_schema == {"type": "object", "properties": {"a": {}}}
    await assert_call_fails(client, name, f"no responders for stock.{LONG_NAME}")
    await assert_call_fails(client, "stock_echo", "denied")


async def check_revoked(client, changes):
    await anext(changes)
    await assert_call_fails(client, "stock_count", "revoked")
    try:
        raise AssertionError(await list_tools(client))
    except MCPError as error:
        assert "revoked" in str(error), error


async def main():
    mesh("context add prod --credential ada.age --identity ada.key")
    server = StdioServerParameters(command=MESH, args=["mcp", "--context", "prod"], env=ENV)
    messages = asyncio.Queue()

    async def notifications():
        while message := await messages.get():
            assert message.method == "notifications/tools/list_changed", message
            yield message

    async with (
        asyncio.timeout(120),
        Client(server, mode="legacy", message_handler=messages.put) as old,
        Client(server) as current,
        current.listen(tools_list_changed=True) as subscription,
    ):
        assert (old.protocol_version, current.protocol_version) == ("2025-11-25", "2026-07-28")
        for check in (check_listing, check_calls, check_limit_and_cancellation):
            await asyncio.gather(check(old), check(current))
        sessions = [(old, notifications()), (current, aiter(subscription))]
        change_permissions()
        await asyncio.gather(*(check_changed_permissions(*session) for session in sessions))
        mesh("credential revoke person.ada")
        await asyncio.gather(*(check_revoked(*session) for session in sessions))


asyncio.run(main())
