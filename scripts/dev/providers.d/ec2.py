"""EC2 for scripts/dev/providers: ec2.py LAB NETWORK.

moto answers the API, and checks signatures and the role's policy. This file adds the metadata service, and routes
each address to the host whose interface has it in moto. While LAB/refuse exists, the API is throttled.
"""

import io
import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

import boto3
from moto import settings
from moto.ec2.models import ec2_backends
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

LAB, NETWORK, REGION = Path(sys.argv[1]), sys.argv[2], "eu-west-1"
ACTIONS = ["AssignPrivateIpAddresses", "AssociateAddress", "DescribeAddresses", "DescribeRouteTables", "ReplaceRoute"]
THROTTLED = "<Response><Errors><Error><Code>RequestLimitExceeded</Code></Error></Errors></Response>"
WOULD_SUCCEED = "<Response><Errors><Error><Code>DryRunOperation</Code></Error></Errors></Response>"

moto = DomainDispatcherApplication(create_backend_app)
backend = ec2_backends["123456789012"][REGION]
lock = threading.Lock()
# The network interface of each host, by the host's address.
interfaces: dict[str, str] = {}
routes: dict[str, str] = {}
keys: dict[str, str] = {}


def secondary_addresses(interface: str) -> list[str]:
    return [entry["PrivateIpAddress"] for entry in backend.enis[interface].private_ip_addresses[1:]]


def update_routes() -> None:
    for host, interface in interfaces.items():
        addresses = secondary_addresses(interface)
        addresses += [one.public_ip for one in backend.addresses if one.eni and one.eni.id == interface]
        for table in backend.route_tables.values():
            addresses += [one.destination_cidr_block for one in table.routes if one.interface and one.interface.id == interface]
        for address in addresses:
            if routes.get(address) != host:
                subprocess.run(["ip", "route", "replace", address, "via", host], check=True)
                routes[address] = host


def metadata(request: dict[str, Any]) -> tuple[str, str]:
    if request["REQUEST_METHOD"] == "PUT":
        return "200 OK", "session"
    if request.get("HTTP_X_AWS_EC2_METADATA_TOKEN") != "session":
        return "401 Unauthorized", ""
    interface = interfaces[request["REMOTE_ADDR"]]
    entry = {
        "mac": "0a:01",
        "placement/region": REGION,
        "network/interfaces/macs/0a:01/interface-id": interface,
        "network/interfaces/macs/0a:01/local-ipv4s": "\n".join([request["REMOTE_ADDR"], *secondary_addresses(interface)]),
        "network/interfaces/macs/0a:01/subnet-ipv4-cidr-block": "10.77.0.0/16",
        "iam/security-credentials/": "flip",
        "iam/security-credentials/flip": json.dumps(keys | ({"SecretAccessKey": "x"} if (LAB / "wrong-key").exists() else {})),
    }.get(request["PATH_INFO"].removeprefix("/latest/meta-data/"))
    return ("404 Not Found", "") if entry is None else ("200 OK", entry)


def dry_run_route(request: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
    """Lets moto judge a ReplaceRoute, and undoes it: unlike EC2, moto ignores its DryRun."""
    before = [(route, route.interface) for table in backend.route_tables.values() for route in table.routes]
    statuses: list[str] = []
    answer = list(moto(request, lambda status, *_: statuses.append(status)))
    for route, interface in before:
        route.interface = interface

    is_allowed = statuses[0].startswith("200")
    start("412 Precondition Failed" if is_allowed else statuses[0], [])
    return [WOULD_SUCCEED.encode()] if is_allowed else answer


def application(request: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
    is_metadata = request["PATH_INFO"].startswith("/latest/")
    with lock, (LAB / "requests").open("a") as log:
        print("metadata" if is_metadata else "api", file=log)
        if is_metadata or (LAB / "refuse").exists():
            status, text = metadata(request) if is_metadata else ("503 Service Unavailable", THROTTLED)
            start(status, [])
            return [text.encode()]
        body = request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        request["wsgi.input"] = io.BytesIO(body)
        fields = dict(parse_qsl(body.decode()))
        if fields.get("DryRun") and fields["Action"] == "ReplaceRoute":
            return dry_run_route(request, start)

        answer = list(moto(request, start))
        address = fields.get("PrivateIpAddress.1")
        if fields.get("AllowReassignment") and address in secondary_addresses(fields["NetworkInterfaceId"]):
            # Unlike EC2, moto leaves the address on the old interface too.
            for other in set(interfaces.values()) - {fields["NetworkInterfaceId"]}:
                entries = backend.enis[other].private_ip_addresses
                entries[:] = [entry for entry in entries if entry["PrivateIpAddress"] != address]
        update_routes()
        return answer


def client(service: str) -> Any:
    url = f"http://{NETWORK}.100:5000"
    return boto3.client(service, region_name=REGION, endpoint_url=url, aws_access_key_id="x", aws_secret_access_key="x")


def policy(**statement: Any) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]})


def create_account() -> None:
    ec2, iam = client("ec2"), client("iam")
    trust = policy(Principal={"Service": "ec2.amazonaws.com"}, Action="sts:AssumeRole")
    role = iam.create_role(RoleName="flip", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
    rights = policy(Resource="*", Action=[f"ec2:{action}" for action in ACTIONS])
    iam.put_role_policy(RoleName="flip", PolicyName="flip", PolicyDocument=rights)
    given = client("sts").assume_role(RoleArn=role, RoleSessionName="flip")["Credentials"]
    keys.update(AccessKeyId=given["AccessKeyId"], SecretAccessKey=given["SecretAccessKey"], Token=given["SessionToken"])
    vpc = ec2.create_vpc(CidrBlock="10.77.0.0/16")["Vpc"]["VpcId"]
    subnet = ec2.create_subnet(VpcId=vpc, CidrBlock="10.77.0.0/16")["Subnet"]["SubnetId"]
    for n in (1, 2):
        created = ec2.create_network_interface(SubnetId=subnet, PrivateIpAddress=f"{NETWORK}.1{n}")
        interfaces[f"{NETWORK}.{n}"] = interface = created["NetworkInterface"]["NetworkInterfaceId"]
    table = ec2.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
    ec2.create_route(RouteTableId=table, DestinationCidrBlock="192.168.50.1/32", NetworkInterfaceId=interface)
    allocation = ec2.allocate_address(Domain="vpc", Address="203.0.113.7")["AllocationId"]
    # From now on moto authenticates each request.
    settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
    items = ["10.77.5.5", {"ip": "192.168.50.1", "route_tables": [table]}, {"ip": "203.0.113.7", "allocation": allocation}]
    (LAB / "items.json").write_text(json.dumps(items))


logging.getLogger("werkzeug").setLevel(logging.ERROR)
threading.Thread(target=make_server(f"{NETWORK}.100", 5000, application, threaded=True).serve_forever).start()
create_account()
