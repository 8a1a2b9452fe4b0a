<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>flip</short>
  <description>The servers of a flip cluster watch each other and exchange their config on these ports.</description>
  <port protocol="udp" port="2200"/>
  <port protocol="tcp" port="2200"/>
</service>
