export type JsonOptions = {
	name: string?, token: string?, accept: { any }?, retry: boolean?,
	headers: { [string]: any }?, timeout: number?, lines: number?, proxy: string?, unix_socket: string?,
	ca_file: string?, cert_file: string?, key_file: string?, tls_name: string?, verify: boolean?,
}
export type ApiModule = {
	json: (method: string, url: string, body: any?, options: JsonOptions?) -> (any, any),
	request: (name: string, request: Request, accept: { number }?, retry: boolean?) -> Response,
	back_off: (url: string, why: string, retry_after: string?) -> never,
	spend: (budget: string, limit: number, seconds: number) -> boolean,
	need: (config: Settings, name: string) -> any,
	secret: (config: Settings, name: string, variable: string?) -> string,
	validate_urls: (config: Settings, names: { string }) -> (),
}

export type QueueModule = {
	set_limit: (name: string, per_second: number, burst: number?) -> (),
	wait: (name: string, is_write: boolean) -> (),
	slow_down: (name: string) -> (),
	batch: (name: string, entry: any, send: ({ any }) -> { any }) -> any,
}

export type EncodeModule = {
	base64: (text: string) -> string,
	from_base64: (text: string) -> string,
	url: (text: any) -> string,
	form: (fields: Settings) -> string,
}

export type IpRangeModule = {
	canonical: (address: string) -> string?,
	family: (address: string) -> string,
	prefix_length: (netmask: string) -> number,
	contains: (ranges: any, address: string) -> boolean,
	each: (ranges: any, family: string) -> () -> string?,
}

export type XmlModule = {
	escape: (text: any) -> string,
	find: (text: string?, name: string) -> string?,
}

export type AwsPartition = { domain: string, region: string, route53: string? }
export type AwsApiModule = {
	partition: (region: string) -> AwsPartition,
	source: (config: Settings) -> string,
	metadata: (config: Settings, path: string, retry: boolean?) -> string?,
	fact: (config: Settings, path: string) -> any,
	request: (
		config: Settings, name: string, service: string, region: string, request: Request, accept: { any }?
	) -> (string, number),
	ec2: (config: Settings, action: string, fields: Settings, accept: { any }?) -> string,
}

export type ListOptions = { summarize: ((any) -> any)?, summarize_row: (({ any }) -> any)?, is_optional: boolean? }
export type Watch = { path: string, query: Settings, version: string }
export type KubeApiModule = {
	request: (config: Settings, method: string, path: string, body: any?, options: JsonOptions?) -> (any, any),
	list: (config: Settings, path: string, query: Settings, options: ListOptions?) -> (any, string),
	next_event: (config: Settings, watches: { Watch }, seconds: number) -> (number?, any),
	wait_for_change: (config: Settings, path: string, query: Settings, version: string) -> boolean,
	set_status: (config: Settings, resource: string, object: any, status: any, retry: boolean?) -> boolean,
	warn: (config: Settings, kind: string, object: any, reason: string, message: string) -> (),
}

export type Modules = {
	api: ApiModule, ["@flip/api"]: ApiModule,
	queue: QueueModule, ["@flip/queue"]: QueueModule,
	encode: EncodeModule, ["@flip/encode"]: EncodeModule,
	ip_range: IpRangeModule, ["@flip/ip_range"]: IpRangeModule,
	xml: XmlModule, ["@flip/xml"]: XmlModule,
	aws_api: AwsApiModule, ["@flip/aws_api"]: AwsApiModule,
	kube_api: KubeApiModule, ["@flip/kube_api"]: KubeApiModule,
	[string]: any,
}
-- Without the literal, the checker would widen the name to `string`.
declare require: <Name>(name: Name | "") -> index<Modules, Name>
