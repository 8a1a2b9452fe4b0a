#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| flip_fuzz::lua_values(data));
