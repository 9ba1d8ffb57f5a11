"""Home Assistant with its MQTT integration. Arguments: a folder, the broker's port, and a port for HTTP.

It runs in the environment of install.sh, and answers each line of input with the states of its switches.
"""
# pyright: reportMissingImports=false

import asyncio
import json
import sys

from homeassistant import bootstrap, config_entries, core, core_config, loader, setup


async def main(folder, port, http_port):
    hass = core.HomeAssistant(folder)
    hass.config.skip_pip = True
    loader.async_setup(hass)
    config = {"http": {"server_host": "127.0.0.1", "server_port": int(http_port)}}
    hass.config_entries = config_entries.ConfigEntries(hass, config)
    await bootstrap.async_load_base_functionality(hass)
    await core_config.async_process_ha_core_config(hass, {})
    assert await setup.async_setup_component(hass, "mqtt", config)
    await hass.async_start()
    form = await hass.config_entries.flow.async_init("mqtt", context={"source": "user"})
    done = await hass.config_entries.flow.async_configure(form["flow_id"], {"broker": "127.0.0.1", "port": int(port)})
    assert done["result"].state is config_entries.ConfigEntryState.LOADED, done
    while line := await asyncio.to_thread(sys.stdin.readline):
        for name in line.split():
            await hass.services.async_call("switch", "toggle", {"entity_id": f"switch.{name}"}, blocking=True)
        print(json.dumps({each.object_id: each.state for each in hass.states.async_all("switch")}), flush=True)
    await hass.async_stop()


asyncio.run(main(*sys.argv[1:]))
