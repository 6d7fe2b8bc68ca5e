<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>lunfs</short>
  <description>Lock and membership traffic between the nodes of lunfs volumes.</description>
  <port protocol="tcp" port="7450-7481"/>
  <port protocol="udp" port="7450-7481"/>
</service>
