"""Programs that use the SDK's recipes. Each module has the steps of one recipe and the checks of its guarantees."""
